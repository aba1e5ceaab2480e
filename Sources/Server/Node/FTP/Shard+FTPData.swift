import Accounts
import Glibc
import Identity
import Machine
import Monitoring
import Pools
import TLS
import Wire

/// How FTP's data connections come about. Each is from or to the address of the control connection,
/// so the node cannot be used to reach a third machine, and a stranger gets no file (RFC 2577).
extension Shard {
    /// Lower ports belong to the services of the client's machine.
    private static var activePortMin: UInt16 { 1024 }

    /// PASV, EPSV, PORT and EPRT.
    mutating func prepareData(
        _ command: FTPCommand, _ connection: Connection, _ session: FTPSession
    ) {
        closeData(of: session)
        if command.verb == .epsv, command.word == "all" {
            session.usesOnlyEPSV = true
            return reply(session, 200, "Only EPSV from now on")
        }
        if session.usesOnlyEPSV, command.verb != .epsv { return reply(session, 503, "Use EPSV") }
        if command.verb == .pasv || command.verb == .epsv {
            return listen(command, connection, session)
        }
        guard let (host, port) = command.hostAndPort, let address = IPAddress(host) else {
            return reply(session, 501, "Not an address and a port")
        }
        guard address == session.peer, port >= Self.activePortMin else {
            metrics.counters.ftpStrangers &+= 1
            return reply(
                session, 504,
                "Active mode connects only to your own address, on port 1024 or higher")
        }
        session.activePort = port
        reply(session, 200, "OK")
    }

    private mutating func listen(
        _ command: FTPCommand, _ connection: Connection, _ session: FTPSession
    ) {
        guard let local = SocketAddress.local(of: transport.fd(of: connection)) else {
            return close(connection)
        }
        let family = session.peer.isV4 ? "1" : "2"
        if command.verb == .pasv, !session.peer.isV4 {
            return reply(session, 425, "Use EPSV with IPv6")
        }
        if command.verb == .epsv, !command.argument.isEmpty, command.word != family {
            return reply(session, 522, "Network protocol not supported, use (\(family))")
        }
        let ports = settings.ftp.portsToTry(random: .random(in: 0..<1 << 30))
        guard let (fd, port) = Machine.Listener.listenBriefly(on: local, ports: ports) else {
            return reply(session, 425, "No passive port is free: try again, or widen --ftp-passive")
        }
        guard let listener = adopt(fd, for: session) else {
            return reply(session, 425, "Too many connections: try again later")
        }
        guard settings.ftp.ports.withLock({ $0.take(1, for: session.payer) }) else {
            close(listener)
            return reply(session, 425, "You have reached your limit of passive ports: try again")
        }
        session.passive = listener.number
        transport.awaitClient(listener)
        if command.verb == .epsv { return reply(session, .extendedPassive(port: port)) }
        let address = settings.ftp.address ?? IPAddress(local)
        reply(session, .passive(v4: UInt32(truncatingIfNeeded: address?.low ?? 0), port: port))
    }

    /// Gives the passive port's share back. Returns the listener's connection, if there was one.
    @discardableResult
    func forgetPassive(_ session: FTPSession) -> UInt32? {
        if session.passive != nil {
            settings.ftp.ports.withLock { $0.give(1, from: session.payer) }
        }
        return session.passive.take()
    }

    private mutating func adopt(_ fd: Int32, for session: FTPSession) -> Connection? {
        guard let connection = adopt(fd) else { return nil }
        setPayer(session.payer, of: connection)
        connection.session = unsafe .ftp(.passRetained(session))
        setDeadline(connection, .body, after: settings.bodyTimeoutMs)
        return connection
    }

    /// A client waits at the passive port. A stranger is closed, and the port stays open.
    private mutating func acceptData(_ listener: Connection, _ session: FTPSession) {
        for _ in 0...Machine.Listener.briefBacklog {
            guard let fd = Machine.Listener.accept(from: transport.fd(of: listener)) else { break }
            guard PeerAddress.of(fd) == session.peer else {
                metrics.counters.ftpStrangers &+= 1
                Glibc.close(fd)
                continue
            }
            closeData(of: session)
            return beginData(on: fd, session)
        }
        transport.awaitClient(listener)
    }

    /// Active mode: connects from the address that the client knows.
    mutating func connectData(to port: UInt16, _ session: FTPSession) {
        let control = transport.fd(of: transport.connection(session.control))
        let source = SocketAddress.local(of: control)?.with(port: 0)
        guard
            let fd = try? SocketAddress.peer(of: control)?.with(port: port).beginConnection(
                from: source)
        else { return endTransfer(session, .noDataConnection) }
        beginData(on: fd, session, connectingSinceMs: turn.nowMs)
    }

    private mutating func beginData(
        on fd: Int32, _ session: FTPSession, connectingSinceMs: UInt64? = nil
    ) {
        guard let connection = adopt(fd, for: session) else {
            return endTransfer(session, .noDataConnection)
        }
        session.data = FTPDataConnection(
            connection: connection.number, connectingSinceMs: connectingSinceMs)
        // The node is TLS' server in active mode, too (RFC 4217 7).
        if session.protectsData, !addTLS(to: connection, for: .ftpData) { return close(connection) }
        transport.receive(connection)
        continueTransfer(session)
    }

    /// Whether bytes can be sent. The driver does not report the end of a connect, so this looks
    /// again at growing intervals.
    mutating func isEstablished(_ connection: Connection, _ session: FTPSession) -> Bool {
        if let sinceMs = session.data?.connectingSinceMs {
            guard SocketAddress.peer(of: transport.fd(of: connection)) != nil else {
                let waitedMs = turn.nowMs - sinceMs
                if waitedMs >= settings.bodyTimeoutMs { close(connection) }
                if connection.state == .open {
                    setDeadline(connection, .head, after: 1 + waitedMs / 4)
                }
                return false
            }
            session.data?.connectingSinceMs = nil
            setDeadline(connection, .body, after: settings.bodyTimeoutMs)
        }
        return !isInHandshake(connection)
    }

    /// Forgets what PASV or PORT prepared, and closes the data connection.
    mutating func closeData(of session: FTPSession) {
        session.activePort = nil
        if let number = forgetPassive(session) { close(transport.connection(number)) }
        if let data = session.data.take() { close(transport.connection(data.connection)) }
    }

    /// A socket of FTP receives no more. False: it ends like any other connection.
    @inline(never)
    mutating func takeFTPEnd(_ connection: Connection, result: Int32) -> Bool {
        guard let session = connection.ftp, connection.state == .open else { return false }
        if connection.number == session.passive, result == -ENOTCONN {
            acceptData(connection, session)
            return true
        }
        // After TLS' own end, it does not matter how the socket ends.
        guard connection.number == session.data?.connection,
            result == 0 || transport.tlsPhase(of: connection) == .ended
        else { return false }
        session.data?.ends += 1
        continueTransfer(session)
        return true
    }
}
