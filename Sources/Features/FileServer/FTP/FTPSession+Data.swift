import Accounts
import Glibc
import Identity
import Machine
import Monitoring
import Pools
import ShardRuntime
import TLS
import Wire

/// How FTP's data connections come about. Each is from or to the address of the control connection,
/// so the node cannot be used to reach a third machine, and another host gets no file (RFC 2577).
extension FTPSession {
    /// Lower ports belong to the services of the client's machine.
    private static var activePortMin: UInt16 { 1024 }
    /// From here on Linux chooses ports for clients. Services have fixed ports below.
    private static var localActivePortMin: UInt16 { 32768 }

    /// PASV, EPSV, PORT and EPRT.
    func prepareDataConnection(
        _ command: FTPCommand, _ connection: Connection, on shard: inout Shard
    ) {
        closeDataConnection(on: &shard)
        if command.verb == .epsv, command.keyword == "all" {
            usesOnlyEPSV = true
            return reply(200, "Only EPSV from now on", on: &shard)
        }
        if usesOnlyEPSV, command.verb != .epsv { return reply(503, "Use EPSV", on: &shard) }
        if command.verb == .pasv || command.verb == .epsv {
            return openPassivePort(command, connection, on: &shard)
        }
        guard let (host, port) = command.hostAndPort, let address = IPAddress(host) else {
            return reply(501, "Not an address and a port", on: &shard)
        }
        guard address == peer, port >= Self.activePortMin else {
            FTPMetrics.addressMismatches.add(1, onShard: shard.shardIndex)
            return reply(
                504, "Active mode connects only to your own address, on port 1024 or higher",
                on: &shard)
        }
        guard !mayReachLocalService(at: port, from: connection, on: &shard) else {
            FTPMetrics.addressMismatches.add(1, onShard: shard.shardIndex)
            return reply(
                504, "This port may belong to a service on the node's machine: use passive mode",
                on: &shard)
        }
        activePort = port
        reply(200, "OK", on: &shard)
    }

    /// Behind a proxy or a tunnel on this machine, every client has the machine's address. A RETR
    /// could then send a file of commands to a service that trusts local clients, as the node's own
    /// Redis listener does.
    private func mayReachLocalService(
        at port: UInt16, from connection: Connection, on shard: inout Shard
    ) -> Bool {
        let fd = shard.transport.fd(of: connection)
        guard peer.isLoopback || SocketAddress.hasSameHostAtBothEnds(fd) else { return false }
        return port < Self.localActivePortMin || shard.settings.listenerPorts.contains(port)
    }

    private func openPassivePort(
        _ command: FTPCommand, _ connection: Connection, on shard: inout Shard
    ) {
        guard let local = SocketAddress.local(of: shard.transport.fd(of: connection)) else {
            return shard.close(connection)
        }
        let family = peer.isV4 ? "1" : "2"
        if command.verb == .pasv, !peer.isV4 { return reply(425, "Use EPSV with IPv6", on: &shard) }
        if command.verb == .epsv, !command.argument.isEmpty, command.keyword != family {
            return reply(522, "Network protocol not supported, use (\(family))", on: &shard)
        }
        let ports = settings.portsToTry(random: .random(in: 0..<1 << 30))
        guard let (fd, port) = Machine.Listener.listenForOneClient(on: local, ports: ports) else {
            return reply(
                425, "No passive port is free: try again, or widen --ftp-passive", on: &shard)
        }
        guard let listener = adoptSocket(fd, on: &shard) else {
            return reply(425, "Too many connections: try again later", on: &shard)
        }
        guard settings.ports.withLock({ $0.tryAcquire(1, for: tenant) }) else {
            shard.close(listener)
            return reply(425, "You have reached your limit of passive ports: try again", on: &shard)
        }
        passive = listener.number
        shard.transport.watchForIncomingClient(listener)
        if command.verb == .epsv { return reply(.extendedPassive(port: port), on: &shard) }
        let address = settings.address ?? IPAddress(local)
        reply(.passive(v4: UInt32(truncatingIfNeeded: address?.low ?? 0), port: port), on: &shard)
    }

    /// Gives the passive port's share back. Returns the listener's connection, if there was one.
    @discardableResult
    func releasePassivePort(on shard: inout Shard) -> UInt32? {
        if passive != nil {
            settings.ports.withLock { $0.release(1, from: tenant) }
        }
        return passive.take()
    }

    private func adoptSocket(_ fd: Int32, on shard: inout Shard) -> Connection? {
        guard let connection = shard.adoptSocket(fd) else { return nil }
        shard.setTenant(tenant, of: connection)
        shard.installHandler(self, on: connection)
        shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
        return connection
    }

    /// A client waits at the passive port. A connection from another host is closed, and the port
    /// stays open.
    private func acceptDataConnection(_ listener: Connection, on shard: inout Shard) {
        for _ in 0...Machine.Listener.oneClientBacklog {
            guard let fd = Machine.Listener.accept(from: shard.transport.fd(of: listener)) else {
                break
            }
            guard PeerAddress.read(ofSocket: fd) == peer else {
                FTPMetrics.addressMismatches.add(1, onShard: shard.shardIndex)
                Glibc.close(fd)
                continue
            }
            closeDataConnection(on: &shard)
            return beginDataConnection(with: fd, on: &shard)
        }
        shard.transport.watchForIncomingClient(listener)
    }

    /// Active mode: connects from the address that the client knows.
    func connectToClient(port: UInt16, on shard: inout Shard) {
        let control = shard.transport.fd(of: shard.transport.connection(self.control))
        let source = SocketAddress.local(of: control)?.with(port: 0)
        guard
            let fd = try? SocketAddress.peer(of: control)?.with(port: port).startConnecting(
                from: source)
        else { return endTransfer(.noDataConnection, on: &shard) }
        beginDataConnection(with: fd, connectingSinceMs: shard.turn.nowMs, on: &shard)
    }

    private func beginDataConnection(
        with fd: Int32, connectingSinceMs: UInt64? = nil, on shard: inout Shard
    ) {
        guard let connection = adoptSocket(fd, on: &shard) else {
            return endTransfer(.noDataConnection, on: &shard)
        }
        data = FTPDataConnection(
            connection: connection.number, connectingSinceMs: connectingSinceMs)
        // The node is TLS' server in active mode, too (RFC 4217 7).
        if protectsData, !shard.addTLS(to: connection, for: .ftpData) {
            return shard.close(connection)
        }
        shard.transport.startReceiving(connection)
        continueTransfer(on: &shard)
    }

    /// Whether bytes can be sent. The driver does not report the end of a connect, so this checks
    /// again at growing intervals.
    func isEstablished(_ connection: Connection, on shard: inout Shard) -> Bool {
        if let sinceMs = data?.connectingSinceMs {
            guard SocketAddress.peer(of: shard.transport.fd(of: connection)) != nil else {
                let waitedMs = shard.turn.nowMs - sinceMs
                if waitedMs >= shard.settings.bodyTimeoutMs { shard.close(connection) }
                if connection.isOpen {
                    shard.setDeadline(connection, .head, after: 1 + waitedMs / 4)
                }
                return false
            }
            data?.connectingSinceMs = nil
            shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
        }
        return !shard.isInHandshake(connection)
    }

    /// Forgets what PASV or PORT prepared, and closes the data connection.
    func closeDataConnection(on shard: inout Shard) {
        activePort = nil
        if let number = releasePassivePort(on: &shard) {
            shard.close(shard.transport.connection(number))
        }
        if let data = self.data.take() { shard.close(shard.transport.connection(data.connection)) }
    }

    /// A socket of FTP receives no more. False: it ends like any other connection.
    func inputDidEnd(of connection: Connection, result: Int32, on shard: inout Shard) -> Bool {
        guard connection.isOpen else { return false }
        if connection.number == passive, result == -ENOTCONN {
            acceptDataConnection(connection, on: &shard)
            return true
        }
        // After TLS' own end, it does not matter how the socket ends.
        guard connection.number == data?.connection,
            result == 0 || shard.transport.tlsPhase(of: connection) == .ended
        else { return false }
        data?.inputEndCount += 1
        continueTransfer(on: &shard)
        return true
    }
}
