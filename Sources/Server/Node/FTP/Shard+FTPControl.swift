import Accounts
import Cluster
import Files
import Identity
import Keyspace
import Machine
import Monitoring
import Safety
import Storage
import TLS
import Wire

/// The control connection of FTP: its life, TLS, and logins.
///
/// Commands are served one at a time. While one is in progress the next waits in the connection's input,
/// except for the few that a client sends during a transfer.
extension Shard {
    /// Each failure also counts in the node's throttle of logins.
    private static var failedLoginsMax: Int { 3 }
    /// The time to log in, in units of `--header-timeout`: a person may be typing.
    private static var loginTimeouts: UInt64 { 3 }

    @inline(never)
    mutating func beginFTP(_ connection: Connection) {
        let fd = transport.fd(of: connection)
        Machine.Listener.keepUrgentByte(of: fd)
        let session = FTPSession(
            control: connection.number, peer: PeerAddress.of(fd),
            loginDueMs: turn.nowMs + Self.loginTimeouts * settings.headerTimeoutMs)
        connection.session = unsafe .ftp(.passRetained(session))
        metrics.counters.ftpSessionsOpen &+= 1
        guard !connection.flags.contains(.refused) else {
            return endFTP(session, because: FTPReply(421, "Too many connections: try again later"))
        }
        reply(session, 220, "Needletail is ready")
    }

    mutating func takeFTPCommand(
        _ connection: Connection, _ session: FTPSession, _ bytes: RawSpan
    ) -> Int {
        if session.expectsHandshake { return takeHandshake(connection, session, bytes) }
        if let reason = reasonToEnd(session) {
            endFTP(session, because: reason)
            return bytes.count
        }
        let parsed = FTPCommand.parse(bytes)
        if parsed == .needMore { return 0 }
        if session.isBusy, !(session.transfer != nil && parsed.interruptsTransfer) {
            connection.flags.insert(.awaitsFile)
            return 0
        }
        connection.turnRequests &-= 8
        switch parsed {
        case .needMore: return 0
        case .violation(let reason):
            endFTP(session, because: reason)
            return bytes.count
        case .refused(let reason, let byteCount):
            reply(session, reason)
            return byteCount
        case .command(let command, let byteCount):
            if command.verb == .pass, session.name != nil,
                awaitsSignature(connection, ofToken: command.argument.bytes)
            {
                return 0
            }
            connection.deadlineMeaning = .idle
            let caller = session.credential.caller(atMs: turn.wallMs)
            let start = Clock.ticks()
            if !command.verb.isPublic, !caller.isSignedIn {
                reply(session, 530, "Log in with USER and PASS")
            } else if !command.verb.isPublic, command.verb != .abor, refusesForMemory(caller) {
                reply(session, 451, "\(Self.unexplainedMemory)")
            } else {
                carryOut(command, connection, session)
            }
            if tookLong(since: start) {
                charge(caller, since: start, for: "ftp:\(command.verb)", at: session.peer)
                watchShare(connection)
            }
            return byteCount
        }
    }

    mutating func reply(_ session: FTPSession, _ code: Int, _ text: String) {
        reply(session, FTPReply(code, text))
    }

    /// Also lets the next command begin, if the session is free for it.
    mutating func reply(_ session: FTPSession, _ reply: FTPReply) {
        let connection = transport.connection(session.control)
        guard !session.isOver, connection.state == .open else { return }
        let text = reply.bytes
        guard append(connection, text.bytes, isNeeded: true) else {
            return close(connection)
        }
        connection.flags.remove(.awaitsFile)
        // Input that waits is served when the reply has left. Until then, the client has to read.
        setDeadline(connection, .send, after: ShardSettings.sendStallMs)
    }

    // MARK: Deadlines and the end

    private mutating func reasonToEnd(_ session: FTPSession) -> FTPReply? {
        if turn.wallMs >= session.credential.endsAtMs { return .revoked }
        if session.isBusy { return nil }
        if acceptsNoMoreRequests { return .draining }
        if let why = unfitness, why == .wrongData { return FTPReply(421, "\(why.message)") }
        let isLate = !session.credential.hasSignedIn && turn.nowMs >= session.loginDueMs
        return isLate ? FTPReply(421, "Login timed out") : nil
    }

    mutating func settleControl(_ connection: Connection, _ session: FTPSession) {
        if let reason = reasonToEnd(session) { return endFTP(session, because: reason) }
        guard connection.firstBlock == ConnectionSlot.noBlock else { return }
        let leftMs = UInt64(clamping: session.credential.endsAtMs - turn.wallMs)
        if session.isBusy {
            setDeadline(connection, .idle, after: min(settings.idleTimeoutMs, leftMs))
        } else if !session.credential.hasSignedIn {
            setDeadline(connection, .idle, after: session.loginDueMs - turn.nowMs)
        } else if connection.input.count == 0 {
            setDeadline(connection, .idle, after: min(settings.idleTimeoutMs, leftMs))
        } else if connection.deadlineMeaning != .head {
            // Further bytes of the line do not prolong this.
            setDeadline(connection, .head, after: min(settings.headerTimeoutMs, leftMs))
        }
    }

    mutating func controlIsDue(_ connection: Connection, _ session: FTPSession) {
        if session.isBusy { return settleControl(connection, session) }
        endFTP(session, because: reasonToEnd(session) ?? FTPReply(421, "Idle timeout"))
    }

    /// Sends a last reply and closes all of the session's sockets.
    mutating func endFTP(_ session: FTPSession, because reason: FTPReply) {
        guard !session.isOver else { return }
        let connection = transport.connection(session.control)
        if session.expectsHandshake || isInHandshake(connection) {
            close(connection)
        } else {
            reply(session, reason)
            connection.flags.insert(.closeAfterReply)
        }
        abandon(session)
    }

    private mutating func abandon(_ session: FTPSession) {
        session.isOver = true
        endTransfer(session, .brokenOff)
    }

    mutating func ftpConnectionClosed(_ connection: Connection, _ session: FTPSession) {
        if connection.number == session.control {
            metrics.counters.ftpSessionsOpen &-= 1
            abandon(session)
        } else if connection.number == session.passive {
            forgetPassive(session)
            if session.transfer != nil { endTransfer(session, .noDataConnection) }
        } else if let data = session.data, connection.number == data.connection {
            session.data = nil
            guard session.transfer != nil else { return }
            endTransfer(session, data.connectingSinceMs == nil ? .brokenOff : .noDataConnection)
        }
    }

    // MARK: TLS (RFC 4217)

    mutating func authorize(_ command: FTPCommand, _ connection: Connection, _ session: FTPSession)
    {
        guard transport.hasTLS else {
            return reply(session, 534, "This node has no certificate: start it with --tls-cert")
        }
        guard ["tls", "tls-c", "ssl"].contains(command.word) else {
            return reply(session, 504, "Use AUTH TLS")
        }
        guard !transport.isSecure(connection), !session.credential.hasSignedIn else {
            return reply(session, 503, "Send AUTH TLS once, before the login")
        }
        reply(session, 234, "Begin the handshake")
        session.name = nil
        session.expectsHandshake = true
    }

    /// Everything behind AUTH TLS goes to TLS. So a command that somebody has slipped in before the
    /// handshake makes it fail, and is never carried out.
    private mutating func takeHandshake(
        _ connection: Connection, _ session: FTPSession, _ bytes: RawSpan
    ) -> Int {
        // The reply 234 has to leave unencrypted.
        guard connection.firstBlock == ConnectionSlot.noBlock else { return 0 }
        session.expectsHandshake = false
        if bytes[0] == 0x16, addTLS(to: connection, for: .ftpControl) {
            continueHandshake(connection, with: bytes)
        } else {
            close(connection)
        }
        return bytes.count
    }

    mutating func protect(_ command: FTPCommand, _ connection: Connection, _ session: FTPSession) {
        guard transport.isSecure(connection) else {
            return reply(session, 503, "Send AUTH TLS first")
        }
        if command.verb == .pbsz { return reply(session, 200, "PBSZ=0") }
        guard command.word == "p" || command.word == "c" && !transport.requiresTLS else {
            return reply(session, command.word == "c" ? 534 : 536, "Use PROT P")
        }
        let protects = command.word == "p"
        if protects != session.protectsData, session.data != nil { closeData(of: session) }
        session.protectsData = protects
        reply(session, 200, protects ? "Data is encrypted" : "Data is not encrypted")
    }

    // MARK: Logging in

    mutating func logIn(_ command: FTPCommand, _ connection: Connection, _ session: FTPSession) {
        if session.credential.hasSignedIn { return reply(session, 503, "You are logged in") }
        if transport.requiresTLS, !transport.isSecure(connection) {
            return reply(session, 530, "This node requires TLS: send AUTH TLS first")
        }
        if command.verb == .user {
            session.name = command.argument
            return reply(session, 331, "Send the password, an API key or a token")
        }
        guard let name = session.name.take() else { return reply(session, 503, "Send USER first") }
        if isLoading { return endFTP(session, because: FTPReply(421, "The node is still loading")) }
        let secret = command.argument
        // An API key or a token names its user itself.
        let authentication = authenticate(token: secret.bytes)
        if case .user = authentication {
            metrics.counters.loginsAccepted &+= 1
            return admit(session, as: credential(of: authentication))
        }
        guard name.count <= OwnerNumbers.nameBytesMax, secret.count <= Self.secretBytesMax else {
            metrics.counters.loginsRefused &+= 1
            return refuseLogin(session)
        }
        guard let slot = replySlots.reserve(for: .request) else {
            return endFTP(session, because: .busy)
        }
        session.isAsking = true
        let ticket = awaitAnswer(connection, [], in: slot)
        let isSent = sendLogin(
            name.bytes, secret.bytes, from: session.peer, ticket: ticket, onlyKnown: true)
        if !isSent {
            deliverInOrder(ticket) { shard, _, _ in shard.endFTP(session, because: .busy) }
        }
    }

    @inline(never)
    mutating func ftpLoginAnswered(_ connection: Connection, _ reply: LoginReply) {
        guard let session = connection.ftp else { return }
        session.isAsking = false
        switch reply.status {
        case .ok:
            // The session outlasts the token of this login. It ends with the password or the user.
            let caller = credential(of: authenticate(of: reply)).caller(atMs: turn.wallMs)
            admit(session, as: Credential(caller: caller))
        case .serviceUnavailable: endFTP(session, because: .busy)
        case .tooManyRequests:
            endFTP(session, because: FTPReply(421, "Too many logins have failed: try again later"))
        default: refuseLogin(session)
        }
    }

    private mutating func admit(_ session: FTPSession, as credential: Credential) {
        guard let home = homeFolder(of: credential) else { return refuseLogin(session) }
        session.credential = credential
        setPayer(session.payer, of: transport.connection(session.control))
        session.folder = home
        reply(session, 230, "Logged in")
    }

    private mutating func refuseLogin(_ session: FTPSession) {
        session.failedLogins += 1
        let refusal = FTPReply(530, "The name or the password is wrong")
        if session.failedLogins >= Self.failedLoginsMax { return endFTP(session, because: refusal) }
        reply(session, refusal)
    }
}

extension FTPReply {
    fileprivate static let busy = FTPReply(421, "Too many logins are pending: try again later")
}

extension FTPCommand.Parsed {
    fileprivate var interruptsTransfer: Bool {
        guard case .command(let command, _) = self else { return false }
        return command.verb == .abor || command == FTPCommand(.stat) || command.verb == .noop
    }
}
