/// Generates the configuration file of `nats-server`.
enum EngineConfiguration {
    static let account = "NEEDLETAIL"
    static let user = "needletail"
    static let systemUser = "system"

    /// The largest message: `--max-value` plus overhead.
    static let messageBytesMax = 16 << 20

    static func render(
        _ settings: EngineSupervisor.Settings, folder: String, clientPort: UInt16
    ) -> String {
        let keys = settings.keys
        let routes = settings.routes.map {
            quoted("nats-route://\(user):\(keys.routePassword)@\($0)")
        }
        return """
            # Written at each start.
            server_name: \(quoted(settings.nodeName))
            listen: "127.0.0.1:\(clientPort)"
            log_file: \(quoted(folder + "/engine.log"))
            logfile_size_limit: 10485760
            logfile_max_num: 2
            max_payload: \(messageBytesMax)
            max_pending: \(8 * messageBytesMax)
            jetstream {
                enabled: \(!settings.isTrial)
                store_dir: \(quoted(folder + "/streams"))
                max_memory_store: 67108864
                max_file_store: \(settings.storedBytesMax)
                sync_interval: "always"
            }
            cluster {
                name: \(quoted(settings.clusterID))
                listen: \(quoted(settings.listen))
                advertise: \(quoted(settings.advertise))
                pool_size: 3
                # A silent route is closed after 10 s. TCP alone retries ever more slowly, so a
                # partition would outlast the network's fault.
                ping_interval: "2s"
                ping_max: 4
                routes: [
                    \(routes.joined(separator: "\n        "))
                ]
                authorization { user: \(user), password: "\(keys.routePassword)" }
                tls {
                    cert_file: \(quoted(folder + "/node.pem"))
                    key_file: \(quoted(folder + "/node.key"))
                    ca_file: \(quoted(folder + "/authority.pem"))
                    verify: true
                    timeout: 5
                }
            }
            accounts {
                SYSTEM { users: [ { user: \(systemUser), password: "\(keys.systemPassword)" } ] }
                \(account) {
                    jetstream: \(settings.isTrial ? "disabled" : "enabled")
                    users: [ { user: \(user), password: "\(keys.accountPassword)" } ]
                }
            }
            system_account: SYSTEM

            """
    }

    /// Whether a configuration was written with other keys. False if a crash truncated it.
    static func hasOtherKeys(_ text: [UInt8], than keys: ClusterKeys) -> Bool {
        let tokens = String(decoding: text, as: UTF8.self).split { " \"\n".contains($0) }
        return tokens.contains("system_account:") && !tokens.contains(keys.routePassword[...])
    }

    /// Quotes a value. The engine may read an unquoted word as a number with a unit, or as a
    /// variable.
    private static func quoted(_ text: String) -> String {
        var quoted = "\""
        for character in text.unicodeScalars {
            if character == "\"" || character == "\\" { quoted += "\\" }
            quoted.unicodeScalars.append(character)
        }
        return quoted + "\""
    }

    /// The names in the node's certificate: the others check the name or address that they connect
    /// to.
    static func certificateNames(of settings: EngineSupervisor.Settings) -> [String] {
        var names: [String] = []
        for address in [settings.advertise, settings.listen] {
            let name = host(of: address)
            if !name.isEmpty, name != "0.0.0.0", name != "::", !names.contains(name) {
                names.append(name)
            }
        }
        return names.isEmpty ? ["localhost"] : names
    }

    /// `[::1]:6660` has the host `::1`.
    static func host(of address: String) -> String {
        let host = address.prefix(upTo: address.lastIndex(of: ":") ?? address.endIndex)
        return String(host.drop { $0 == "[" }.prefix { $0 != "]" })
    }
}
