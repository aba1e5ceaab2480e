/// `https://host[:port]/path`, as far as the doctor needs it.
struct WebAddress: Equatable {
    var isSecure: Bool
    var host: String
    var port: UInt16
    /// Path and query.
    var target: String

    init?(_ text: String) {
        let scheme = ["https://", "http://"].first { text.hasPrefix($0) }
        guard let scheme else { return nil }
        isSecure = scheme == "https://"
        let rest = text.dropFirst(scheme.count)
        let end = rest.firstIndex { $0 == "/" || $0 == "?" } ?? rest.endIndex
        let path = rest[end...].prefix { $0 != "#" }
        target = path.hasPrefix("/") ? String(path) : "/" + path
        var hostAndPort = rest[..<end]
        port = isSecure ? 443 : 80
        // Colons inside brackets belong to an IPv6 address, not to the port.
        if let colon = hostAndPort.lastIndex(of: ":"), hostAndPort.last != "]" {
            guard let number = UInt16(hostAndPort[hostAndPort.index(after: colon)...]), number > 0
            else {
                return nil
            }
            port = number
            hostAndPort = hostAndPort[..<colon]
        }
        host =
            hostAndPort.hasPrefix("[")
            ? String(hostAndPort.dropFirst().dropLast()) : String(hostAndPort)
        let isPlain = target.utf8.allSatisfy { $0 > 0x20 && $0 < 0x7F }
        guard !host.isEmpty, Settings.isHost(host), isPlain,
            host.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7F })
        else {
            return nil
        }
    }

    var authority: String { host.contains(":") ? "[\(host)]:\(port)" : "\(host):\(port)" }
}
