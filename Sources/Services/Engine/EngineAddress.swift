internal import Machine

extension EngineLink.Address {
    /// Parses the addresses of external engines from `--engine`: `nats://host:port`, several with
    /// commas. `nats://user:password@…` is for the environment only, because everybody on a machine
    /// can read the command lines of others.
    public static func parse(
        _ text: String, isCommandLine: Bool
    ) throws(EngineFailure) -> [EngineLink.Address] {
        // An error never quotes the text, which may hold a password.
        var addresses: [EngineLink.Address] = []
        for part in text.split(separator: ",") {
            let pieces = part.split(separator: "://", maxSplits: 1)
            guard pieces.count == 2, pieces[0] == "nats" || pieces[0] == "tls" else {
                throw EngineFailure(
                    "a NATS address lacks nats:// or tls://", hint: "write nats://host:port")
            }
            let at = pieces[1].lastIndex(of: "@")
            let endpoint = at.map { pieces[1][pieces[1].index(after: $0)...] } ?? pieces[1]
            let credentials = (at.map { pieces[1][..<$0] } ?? "").split(
                separator: ":", maxSplits: 1, omittingEmptySubsequences: false)
            guard !isCommandLine || at == nil else {
                throw EngineFailure(
                    "a password on the command line can be read by everybody on this machine",
                    hint: "put the whole address into NEEDLETAIL_ENGINE")
            }
            let colon = endpoint.last == "]" ? nil : endpoint.lastIndex(of: ":")
            let port = colon.map { UInt16(endpoint[endpoint.index(after: $0)...]) } ?? 4222
            let host = endpoint[..<(colon ?? endpoint.endIndex)].drop { $0 == "[" }.prefix {
                $0 != "]"
            }
            guard let port, port > 0, !host.isEmpty else {
                throw EngineFailure(
                    "a NATS address lacks host or port", hint: "write nats://host:port")
            }
            var address = EngineLink.Address(
                host: String(host), port: port, user: String(credentials.first ?? ""),
                password: credentials.count > 1 ? String(credentials[1]) : "")
            let isLoopback = (try? SocketAddress.resolve(host: address.host, port: port))?
                .isLoopback
            address.isSecure = pieces[0] == "tls" || isLoopback != true
            addresses.append(address)
        }
        guard !addresses.isEmpty else {
            throw EngineFailure("no NATS address", hint: "write nats://host:port")
        }
        return addresses
    }
}
