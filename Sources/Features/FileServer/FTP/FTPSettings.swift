@_spi(Runtime) import FeatureKit
import Glibc
import Identity
import Machine
import Monitoring
import Options
import Pools
import ShardRuntime

/// What `--ftp-passive` and `--ftp-address` say.
struct FTPSettings {
    /// The most ports that one PASV tries. Each costs a few system calls.
    private static let portsTriedMax = 128

    private var passivePorts: ClosedRange<UInt16>?
    /// The address that PASV names; nil: the one that the client connected to.
    private(set) var address: IPAddress?
    /// The open passive ports of each user, on all shards. Without a range, a part of the kernel's.
    private(set) var ports = Guarded(Pool(.ftpPorts, capacity: 16384))

    /// Declares FTP's options, its port and its metrics.
    static func declare(in server: inout Declarations) {
        let passivePorts = server.option(
            "ftp-passive", otherwise: "any free port",
            help: "The port range for passive FTP data connections. Open it in the firewall.",
            parser: OptionParser.ports)
        let host: Setting<String?> = server.option(
            "ftp-address", otherwise: "the address that the client connected to",
            help: "The address in PASV replies; needed behind NAT. A host name is resolved once, "
                + "at startup."
        ) { store in
            OptionParser.text(
                "HOST", expects: "a host name or IPv4 address",
                where: { Address($0 + ":1") != nil },
                store)
        }
        let settings = server.setUp { _, _ in
            try FTPSettings(passivePorts: passivePorts.value, host: host.value)
        }
        server.acceptConnections(
            for: "FTP", option: "ftp",
            help: "The address for FTP. With a TLS certificate it also supports explicit FTPS."
        ) { FTPSession.start($0, settings: settings.value, on: &$1) }
        server.onEachShard { shard in
            shard.extensions.registerEvictablePool(settings.value.ports, named: .ftpPorts)
        }
        server.publish(
            FTPMetrics.sessionsOpen, FTPMetrics.transfersCompleted, FTPMetrics.transfersFailed,
            FTPMetrics.addressMismatches)
    }

    private init(passivePorts: ClosedRange<UInt16>?, host: String?) throws(SystemError) {
        self.passivePorts = passivePorts
        if let count = passivePorts?.count { ports = Guarded(Pool(.ftpPorts, capacity: count)) }
        guard let host else { return }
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

enum FTPMetrics {
    static let sessionsOpen = DeclaredMetric(
        "needletail_ftp_sessions_open", .gauge, of: .shards, help: "FTP sessions open now.")
    static let transfersCompleted = DeclaredMetric(
        "needletail_ftp_transfers_completed", .counter, of: .shards,
        help: "FTP uploads, downloads and listings that ended with 226.")
    static let transfersFailed = DeclaredMetric(
        "needletail_ftp_transfers_failed", .counter, of: .shards,
        help: "FTP transfers that started but did not end with 226.")
    static let addressMismatches = DeclaredMetric(
        "needletail_ftp_data_connections_refused", .counter, of: .shards,
        help: "Data connections refused because their address was not the FTP client's.")
}

extension IPAddress {
    /// The host of a socket's address, without its zone.
    init?(_ address: SocketAddress) {
        let host = address.text.dropLast(":\(address.port)".count)
        self.init(String(host.prefix { $0 != "%" }.filter { $0 != "[" && $0 != "]" }))
    }
}
