import Accounts
import Buffers
import Cluster
import HTTPAPI
import HTTPServer
import Identity
import Keyspace
import Live
import Machine
import Pools
import Safety
import ShardRuntime
import Storage
import TLS
import Wire

/// One connection to a feature's port. Its next line is read when all that the last one asked for is
/// done, so replies keep their order. It closes when its token is revoked, or when it is idle for long.
public final class Session: Client {
    /// The bytes that `readBytes` waits for.
    private struct Block {
        var bytes: [UInt8] = []
        let count: Int
        let then: ([UInt8], inout Shard) -> Void
    }

    /// The node reads no further while twice as much waits.
    static let lineBytesMax = 16 << 10

    private let lineProtocol: LineProtocol
    private var values: [String: String] = [:]
    private var valuesBytes = 0
    /// What `values` and a block take.
    private var memory: HeldBytes?
    private var block: Block?
    private var hasInput = false
    /// An operation is in flight, so the input waits.
    private var isBusy: Bool { isWaiting && block == nil }

    static func start(_ connection: Connection, speaking: LineProtocol, on shard: inout Shard) {
        let address = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        let session = Session(connection, at: address, speaking: speaking, on: shard)
        shard.installHandler(Handler(session: session), on: connection)
        guard connection.isOverLimit else { return shard.updateState(of: connection) }
        session.end(Refusal(.serviceUnavailable, "Too many connections: try again"), on: &shard)
    }

    private init(
        _ connection: Connection, at address: IPAddress, speaking: LineProtocol,
        on shard: borrowing Shard
    ) {
        lineProtocol = speaking
        super.init(connection, at: address, on: shard)
        tokenRefusal = "This needs a token: sign in first"
    }

    /// What the session remembers between lines. Its client pays for the memory.
    public subscript(name: String) -> String? {
        get { values[name] }
        set {
            guard connection != nil else { return }
            let bytes = { (value: String?) in
                value.map { 64 + name.utf8.count + $0.utf8.count } ?? 0
            }
            valuesBytes += bytes(newValue) - bytes(values[name])
            values[name] = newValue
        }
    }

    /// Sends text as it is, so add the line's end yourself.
    public func send(_ text: String) { send(bytes: Array(text.utf8)) }

    /// Sends any number of bytes. If client memory is full, the connection is closed.
    public func send(bytes: [UInt8]) {
        enqueue { connection, shard in
            let fits =
                !connection.hasOutput || shard.hasCapacity(forCopyOf: bytes.count, to: connection)
            guard fits, shard.appendOutput(connection, bytes.bytes) else {
                return shard.close(connection)
            }
        }
    }

    /// Reads `count` bytes instead of a line. A count above `--max-value` ends the session with 413.
    public func readBytes(_ count: Int, then: @escaping ([UInt8]) throws -> Void) {
        enqueue { [self] connection, shard in
            let bytesMax = shard.store.limits.valueBytesMax
            guard (0...bytesMax).contains(count) else {
                let reason = ErrorText.valueTooLong(count, max: bytesMax)
                return end(Refusal(.contentTooLarge, text: reason), on: &shard)
            }
            guard count > 0 else { return try then([]) }
            let resume = suspend()
            block = Block(count: count) { bytes, shard in resume(&shard) { _ in try then(bytes) } }
            releaseInput(of: connection, on: &shard)
        }
    }

    /// From now on the session has the rights of a token or an API key. A bad one gives 401.
    public func signIn(token: String) {
        enqueue { [self] connection, shard in
            try admitOperation(of: .nobody, on: &shard)
            let bytes = Array(token.utf8)
            let authentication = shard.authenticate(token: bytes.bytes)
            guard case .user = authentication else {
                let fault = shard.accounts.authenticator.rejectionReason(
                    token: bytes.bytes, nowS: shard.turn.wallMs / 1000)
                throw Refusal(.unauthorized, text: ErrorText(fault))
            }
            signIn(as: shard.credential(of: authentication), on: &shard)
            shard.setTenant(Tenant(authentication.caller), of: connection)
            memory = nil
            chargeMemory(on: &shard)
        }
    }

    /// Closes the connection once its output has left.
    public func close() {
        enqueue { [self] _, shard in end(nil, on: &shard) }
    }

    // MARK: Input

    private func consume(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard)
        -> Int
    {
        guard self.connection != nil else { return bytes.count }
        guard !isBusy else { return 0 }
        if !hasInput, startsTLSOrEnds(connection, with: bytes, on: &shard) { return bytes.count }
        let start = Clock.cycleCount()
        let used = block == nil ? readLine(bytes, on: &shard) : readBlock(bytes, on: &shard)
        guard used > 0, self.connection != nil else { return used }
        connection.deadlineMeaning = .idle
        connection.isInputHeld = isBusy
        shard.countRequest(of: connection)
        shard.chargeTimeIfLong(
            lineProtocol.name, of: connection, since: start,
            to: credential.caller(atMs: shard.turn.wallMs), at: address)
        return used
    }

    /// False: the connection's first bytes are for the protocol.
    private func startsTLSOrEnds(
        _ connection: Connection, with bytes: RawSpan, on shard: inout Shard
    )
        -> Bool
    {
        hasInput = true
        if bytes[0] == 0x16, shard.transport.hasTLS {
            guard shard.addTLS(to: connection, for: .ftpControl) else {
                shard.close(connection)
                return true
            }
            shard.continueHandshake(connection, with: bytes)
            return true
        }
        guard shard.transport.requiresTLS else { return false }
        end(Refusal(.forbidden, "This node requires TLS"), on: &shard)
        return true
    }

    private func readLine(_ bytes: RawSpan, on shard: inout Shard) -> Int {
        let searched = min(bytes.count, Self.lineBytesMax)
        guard let length = (0..<searched).first(where: { bytes[$0] == 0x0A }) else {
            guard searched == Self.lineBytesMax else { return 0 }
            end(Refusal(.contentTooLarge, "A line may have at most 16 KiB"), on: &shard)
            return bytes.count
        }
        var line = Array(bytes.extracting(first: length))
        if line.last == 0x0D { line.removeLast() }
        resume(on: &shard) { _ in
            guard let text = String(validating: line, as: UTF8.self) else {
                throw Refusal(.badRequest, "A line must be UTF-8")
            }
            try lineProtocol.handler(self, text)
        }
        return length + 1
    }

    private func readBlock(_ bytes: RawSpan, on shard: inout Shard) -> Int {
        guard var block = self.block.take() else { return 0 }
        let used = min(bytes.count, block.count - block.bytes.count)
        block.bytes.append(bytes: bytes.extracting(first: used))
        if block.bytes.count < block.count {
            self.block = block
        } else {
            block.then(block.bytes, &shard)
        }
        chargeMemory(on: &shard)
        return used
    }

    private func chargeMemory(on shard: inout Shard) {
        guard let connection else { return }
        let count = valuesBytes + (block?.bytes.capacity ?? 0)
        let held =
            memory ?? HeldBytes(countedIn: shard.clientMemory, keptBy: shard.tenant(of: connection))
        memory = held
        guard count > held.count else { return held.shrink(by: held.count - count) }
        if !held.tryGrow(by: count - held.count) { end(.outOfMemory, on: &shard) }
    }

    // MARK: The client's part

    override func send(_ refusal: Refusal, to connection: Connection, on shard: inout Shard) {
        if refusal.status.isReportable {
            shard.recordRefusal(connection, status: refusal.status, error: refusal.text)
        }
        let text = Array(lineProtocol.refusal(refusal).utf8)
        if !shard.appendOutput(connection, text.bytes) { shard.close(connection) }
    }

    override func didBecomeIdle(_ connection: Connection, on shard: inout Shard) {
        releaseInput(of: connection, on: &shard)
        chargeMemory(on: &shard)
    }

    private func releaseInput(of connection: Connection, on shard: inout Shard) {
        guard connection.isInputHeld else { return }
        connection.isInputHeld = false
        shard.makeRunnable(connection)
    }

    override func admitOperation(of caller: Caller, on shard: inout Shard) throws(Refusal) {
        if shard.isLoading { throw Refusal(.serviceUnavailable, text: .loading) }
        if let reason = shard.notReadyReason, reason == .wrongData {
            throw Refusal(.serviceUnavailable, text: ErrorText(reason.message))
        }
        if shard.turn.mayRefuseRequests, shard.isRefusedForMemory(caller) {
            throw Refusal(.serviceUnavailable, text: ErrorText(Admission.outOfMemory))
        }
        guard RateLimits.admitOperation(of: caller, at: address, on: &shard) else {
            throw Refusal(.tooManyRequests, text: .overRate)
        }
    }

    override func handOver(
        toStreamOf type: String, open: @escaping (Subscriber.Format, inout Shard) throws -> Void
    ) {
        enqueue { connection, shard in
            try open(.bare, &shard)
            connection.isInputHeld = false
            shard.leaveToStream(connection)
            EntryFormat.startStream(connection, on: &shard)
        }
    }

    // MARK: The end

    private func end(_ refusal: Refusal?, on shard: inout Shard) {
        guard let connection else { return }
        if let refusal { send(refusal, to: connection, on: &shard) }
        detach(on: &shard)
        guard connection.isOpen else { return }
        connection.isInputHeld = false
        connection.closeAfterReply()
        shard.makeRunnable(connection)
    }

    override func detach(on shard: inout Shard) {
        super.detach(on: &shard)
        block = nil
        values = [:]
        memory = nil
    }

    private final class Handler: ConnectionHandler {
        private let session: Session

        init(session: Session) { self.session = session }

        var credential: Credential { session.credential }

        func consumeInput(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard)
            -> Int
        {
            session.consume(bytes, from: connection, on: &shard)
        }

        func updateDeadline(of connection: Connection, on shard: inout Shard) {
            guard !connection.hasOutput, session.connection != nil else { return }
            if shard.acceptsNoMoreRequests, !session.isWaiting {
                return session.end(nil, on: &shard)
            }
            if session.isWaiting || connection.unreadCount == 0 {
                shard.setDeadline(connection, .idle, after: shard.settings.idleTimeoutMs)
            } else if connection.deadlineMeaning != .head {
                // Further bytes of the line do not prolong this.
                shard.setDeadline(connection, .head, after: shard.settings.headerTimeoutMs)
            }
        }

        func handleTimeout(of connection: Connection, on shard: inout Shard) {
            shard.close(connection)
        }

        func drain(_ connection: Connection, on shard: inout Shard) {
            updateDeadline(of: connection, on: &shard)
        }

        func didClose(_ connection: Connection, on shard: inout Shard) {
            session.detach(on: &shard)
        }

        func loginWasRevoked(on shard: inout Shard) {
            session.end(Refusal(.unauthorized, text: ErrorText(TokenFault.ended)), on: &shard)
        }

        func describeClient(of connection: Connection) -> ClientDescription {
            ClientDescription(protocolName: session.lineProtocol.name)
        }

        func usage(of pool: PoolName, heldBy connection: Connection) -> Int { 0 }
    }
}

/// What a feature has declared about its port.
struct LineProtocol: Sendable {
    let name: String
    let refusal: @Sendable (Refusal) -> String
    let handler: @Sendable (Session, String) throws -> Void
}

extension Declarations {
    /// Serves a line protocol on a port of its own. For the name `notes`, the option `--notes-listen`
    /// gives its address, and without that it is off. Clients may begin with TLS.
    ///
    /// The handler gets each line without its end, on any shard's thread, and must not block. `refusal`
    /// makes the text for an error, after which the session goes on.
    public mutating func listen(
        _ name: String, help: String,
        refusal: @escaping @Sendable (Refusal) -> String = { "ERROR \($0.message)\n" },
        handler: @escaping @Sendable (Session, _ line: String) throws -> Void
    ) {
        let spoken = LineProtocol(name: name, refusal: refusal, handler: handler)
        acceptConnections(for: name, option: name + "-listen", help: help) {
            Session.start($0, speaking: spoken, on: &$1)
        }
    }
}
