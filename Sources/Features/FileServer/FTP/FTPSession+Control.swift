import Accounts
import Cluster
import HTTPServer
import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime
import Storage
import TLS
import Wire

/// The control connection of FTP: its life, TLS, and logins.
///
/// Commands are served one at a time. While one is in progress the next waits in the connection's input,
/// except for the few that a client sends during a transfer.
extension FTPSession {
    /// Each failure also counts in the node's throttle of logins.
    private static var failedLoginsMax: Int { 3 }
    /// The time to log in, in units of `headerTimeoutMs`: a person may be typing.
    private static var loginTimeouts: UInt64 { 3 }

    static func start(_ connection: Connection, settings: FTPSettings, on shard: inout Shard) {
        let fd = shard.transport.fd(of: connection)
        Machine.Listener.enableInlineUrgentData(on: fd)
        let session = FTPSession(
            control: connection.number, peer: PeerAddress.read(ofSocket: fd),
            loginDueMs: shard.turn.nowMs + loginTimeouts * shard.settings.headerTimeoutMs,
            settings: settings)
        shard.installHandler(session, on: connection)
        FTPMetrics.sessionsOpen.add(1, onShard: shard.shardIndex)
        guard !connection.isOverLimit else {
            return session.end(
                because: FTPReply(421, "Too many connections: try again later"), on: &shard)
        }
        session.reply(220, "Needletail is ready", on: &shard)
    }

    func readCommand(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard) -> Int {
        if expectsHandshake { return beginHandshake(connection, bytes, on: &shard) }
        if let reason = reasonToEnd(on: &shard) {
            end(because: reason, on: &shard)
            return bytes.count
        }
        let parsed = FTPCommand.parse(bytes)
        if parsed == .needMore { return 0 }
        if isBusy, !(transfer != nil && parsed.interruptsTransfer) {
            connection.isInputHeld = true
            return 0
        }
        connection.chargeTurnShare(requests: 8)
        switch parsed {
        case .needMore: return 0
        case .violation(let reason):
            end(because: reason, on: &shard)
            return bytes.count
        case .refused(let reason, let byteCount):
            reply(reason, on: &shard)
            return byteCount
        case .command(let command, let byteCount):
            if command.verb == .pass, name != nil,
                shard.mustWaitForSignatureCheck(connection, ofToken: command.argument.bytes)
            {
                return 0
            }
            connection.deadlineMeaning = .idle
            let caller = credential.caller(atMs: shard.turn.wallMs)
            let start = Clock.cycleCount()
            if !command.verb.isPublic, !caller.isSignedIn {
                reply(530, "Log in with USER and PASS", on: &shard)
            } else if !command.verb.isPublic, command.verb != .abor,
                shard.isRefusedForMemory(caller)
            {
                reply(451, "\(Admission.outOfMemory)", on: &shard)
            } else {
                execute(command, connection, on: &shard)
            }
            shard.chargeTimeIfLong(
                "ftp:\(command.verb)", of: connection, since: start, to: caller, at: peer)
            return byteCount
        }
    }

    func reply(_ code: Int, _ text: String, on shard: inout Shard) {
        reply(FTPReply(code, text), on: &shard)
    }

    /// Also lets the next command begin, if the session is free for it.
    func reply(_ reply: FTPReply, on shard: inout Shard) {
        let connection = shard.transport.connection(control)
        guard !isOver, connection.isOpen else { return }
        let text = reply.bytes
        guard shard.appendOutput(connection, text.bytes, isNeeded: true) else {
            return shard.close(connection)
        }
        connection.isInputHeld = false
        // Input that waits is served when the reply has left. Until then, the client has to read.
        shard.setDeadline(connection, .send, after: ShardSettings.sendStallMs)
    }

    // MARK: Deadlines and the end

    private func reasonToEnd(on shard: inout Shard) -> FTPReply? {
        if shard.turn.wallMs >= credential.endsAtMs { return .revoked }
        if isBusy { return nil }
        if shard.acceptsNoMoreRequests { return .draining }
        if let reason = shard.notReadyReason, reason == .wrongData {
            return FTPReply(421, "\(reason.message)")
        }
        let isLate = !credential.hasSignedIn && shard.turn.nowMs >= loginDueMs
        return isLate ? FTPReply(421, "Login timed out") : nil
    }

    func updateControlDeadline(_ connection: Connection, on shard: inout Shard) {
        if let reason = reasonToEnd(on: &shard) { return end(because: reason, on: &shard) }
        guard !connection.hasOutput else { return }
        let leftMs = UInt64(clamping: credential.endsAtMs - shard.turn.wallMs)
        if isBusy {
            shard.setDeadline(connection, .idle, after: min(shard.settings.idleTimeoutMs, leftMs))
        } else if !credential.hasSignedIn {
            shard.setDeadline(connection, .idle, after: loginDueMs - shard.turn.nowMs)
        } else if connection.unreadCount == 0 {
            shard.setDeadline(connection, .idle, after: min(shard.settings.idleTimeoutMs, leftMs))
        } else if connection.deadlineMeaning != .head {
            // Further bytes of the line do not prolong this.
            shard.setDeadline(connection, .head, after: min(shard.settings.headerTimeoutMs, leftMs))
        }
    }

    func handleControlTimeout(_ connection: Connection, on shard: inout Shard) {
        if isBusy { return updateControlDeadline(connection, on: &shard) }
        end(because: reasonToEnd(on: &shard) ?? FTPReply(421, "Idle timeout"), on: &shard)
    }

    /// Sends a last reply and closes all of the session's sockets.
    func end(because reason: FTPReply, on shard: inout Shard) {
        guard !isOver else { return }
        let connection = shard.transport.connection(control)
        if expectsHandshake || shard.isInHandshake(connection) {
            shard.close(connection)
        } else {
            reply(reason, on: &shard)
            connection.closeAfterReply()
        }
        abortSession(on: &shard)
    }

    private func abortSession(on shard: inout Shard) {
        isOver = true
        endTransfer(.interrupted, on: &shard)
    }

    func didClose(_ connection: Connection, on shard: inout Shard) {
        if connection.number == control {
            FTPMetrics.sessionsOpen.add(-1, onShard: shard.shardIndex)
            abortSession(on: &shard)
        } else if connection.number == passive {
            releasePassivePort(on: &shard)
            if transfer != nil { endTransfer(.noDataConnection, on: &shard) }
        } else if let data, connection.number == data.connection {
            self.data = nil
            guard transfer != nil else { return }
            endTransfer(
                data.connectingSinceMs == nil ? .interrupted : .noDataConnection, on: &shard)
        }
    }

    // MARK: TLS (RFC 4217)

    func handleAuthTLS(_ command: FTPCommand, _ connection: Connection, on shard: inout Shard) {
        guard shard.transport.hasTLS else {
            return reply(534, "This node has no certificate: start it with --tls-cert", on: &shard)
        }
        guard ["tls", "tls-c", "ssl"].contains(command.keyword) else {
            return reply(504, "Use AUTH TLS", on: &shard)
        }
        guard !shard.transport.isSecure(connection), !credential.hasSignedIn else {
            return reply(503, "Send AUTH TLS once, before the login", on: &shard)
        }
        reply(234, "Begin the handshake", on: &shard)
        name = nil
        expectsHandshake = true
    }

    /// Everything behind AUTH TLS goes to TLS. So a command that somebody has slipped in before the
    /// handshake makes it fail, and is never executed.
    private func beginHandshake(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        // The reply 234 has to leave unencrypted.
        guard !connection.hasOutput else { return 0 }
        expectsHandshake = false
        if bytes[0] == 0x16, shard.addTLS(to: connection, for: .ftpControl) {
            shard.continueHandshake(connection, with: bytes)
        } else {
            shard.close(connection)
        }
        return bytes.count
    }

    func setDataProtection(_ command: FTPCommand, _ connection: Connection, on shard: inout Shard) {
        guard shard.transport.isSecure(connection) else {
            return reply(503, "Send AUTH TLS first", on: &shard)
        }
        if command.verb == .pbsz { return reply(200, "PBSZ=0", on: &shard) }
        guard command.keyword == "p" || command.keyword == "c" && !shard.transport.requiresTLS
        else {
            return reply(command.keyword == "c" ? 534 : 536, "Use PROT P", on: &shard)
        }
        let protects = command.keyword == "p"
        if protects != protectsData, data != nil { closeDataConnection(on: &shard) }
        protectsData = protects
        reply(200, protects ? "Data is encrypted" : "Data is not encrypted", on: &shard)
    }

    // MARK: Logging in

    func logIn(_ command: FTPCommand, _ connection: Connection, on shard: inout Shard) {
        if credential.hasSignedIn { return reply(503, "You are logged in", on: &shard) }
        if shard.transport.requiresTLS, !shard.transport.isSecure(connection) {
            return reply(530, "This node requires TLS: send AUTH TLS first", on: &shard)
        }
        if command.verb == .user {
            self.name = command.argument
            return reply(331, "Send the password, an API key or a token", on: &shard)
        }
        guard let name = self.name.take() else { return reply(503, "Send USER first", on: &shard) }
        if shard.isLoading {
            return end(because: FTPReply(421, "The node is still loading"), on: &shard)
        }
        let secret = command.argument
        // An API key or a token names its user itself.
        let authentication = shard.authenticate(token: secret.bytes)
        if case .user = authentication {
            shard.counters.loginsAccepted &+= 1
            return completeLogin(as: shard.credential(of: authentication), on: &shard)
        }
        guard name.count <= OwnerNumbers.nameBytesMax, secret.count <= Shard.secretBytesMax else {
            shard.counters.loginsRefused &+= 1
            return refuseLogin(on: &shard)
        }
        isAwaitingResult = true
        if !shard.beginLogin(name: name.bytes, secret: secret.bytes, from: peer, on: connection) {
            end(because: .busy, on: &shard)
        }
    }

    func loginDidComplete(_ reply: LoginReply, on shard: inout Shard) {
        isAwaitingResult = false
        switch reply.status {
        case .ok:
            // The session outlasts the token of this login. It ends with the password or the user.
            let caller = shard.credential(of: shard.authenticate(loginReply: reply)).caller(
                atMs: shard.turn.wallMs)
            completeLogin(as: Credential(caller: caller), on: &shard)
        case .serviceUnavailable: end(because: .busy, on: &shard)
        case .tooManyRequests:
            end(because: FTPReply(421, "Too many logins have failed: try again later"), on: &shard)
        default: refuseLogin(on: &shard)
        }
    }

    private func completeLogin(as credential: Credential, on shard: inout Shard) {
        guard let home = credential.homeFolder(in: shard.store.owners) else {
            return refuseLogin(on: &shard)
        }
        self.credential = credential
        shard.setTenant(tenant, of: shard.transport.connection(control))
        folder = home
        reply(230, "Logged in", on: &shard)
    }

    private func refuseLogin(on shard: inout Shard) {
        failedLogins += 1
        let refusal = FTPReply(530, "The name or the password is wrong")
        if failedLogins >= Self.failedLoginsMax { return end(because: refusal, on: &shard) }
        reply(refusal, on: &shard)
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
