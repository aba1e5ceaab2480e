import Glibc
import Identity
import Machine
import Options
import Pools

/// What `--ftp-passive` and `--ftp-address` say.
struct FTPSettings {
    /// The most ports that one PASV tries. Each costs a few system calls.
    private static let portsTriedMax = 128

    private var passivePorts: ClosedRange<UInt16>?
    /// The address that PASV names; nil: the one that the client connected to.
    private(set) var address: IPAddress?
    /// The open passive ports of each user, on all shards. Without a range, a part of the kernel's.
    private(set) var ports = Guarded(Pool(.ftpPorts, capacity: 16384))

    init(_ configuration: Configuration) throws(SystemError) {
        passivePorts = configuration.ftpPassivePorts
        if let count = passivePorts?.count { ports = Guarded(Pool(.ftpPorts, capacity: count)) }
        guard let host = configuration.ftpHost else { return }
        address = IPAddress(try SocketAddress.resolve(host: host, port: 0))
        guard address?.isV4 == true else {
            throw SystemError(
                "--ftp-address \(host)", EAFNOSUPPORT, hint: "PASV can name only an IPv4 address")
        }
    }

    /// Ports to try for a data connection. They begin at a random one, which an attacker cannot
    /// predict (RFC 2577 8).
    func portsToTry(random: Int) -> [UInt16] {
        guard let ports = passivePorts else { return [0] }
        return (0..<min(ports.count, Self.portsTriedMax)).map {
            ports.lowerBound + UInt16((random % ports.count + $0) % ports.count)
        }
    }
}

extension IPAddress {
    /// The host of a socket's address, without its zone.
    init?(_ address: SocketAddress) {
        let host = address.text.dropLast(":\(address.port)".count)
        self.init(String(host.prefix { $0 != "%" }.filter { $0 != "[" && $0 != "]" }))
    }
}
