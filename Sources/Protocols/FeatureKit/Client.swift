public import Accounts
public import HTTPAPI
import HTTPServer
import Identity
import Keyspace
import Live
import Machine
import Safety
public import ShardRuntime
import Storage
import Wire

/// Whom a handler serves: a `Call` of HTTP, or a `Session` on a feature's port.
///
/// What you ask of a client happens in that order, after your closure has returned. An operation on
/// a key ends before the next thing begins. If it fails, or a closure throws, the client gets the
/// `Refusal` and the rest is dropped. Once a call is answered or a connection closed, its `Client` and
/// its handles do nothing.
public class Client {
    typealias Action = (Connection, inout Shard) throws -> Void

    /// nil once the client is no longer ours to write to. Nobody may keep it.
    @_spi(Runtime) public private(set) var connection: Connection?
    /// Who has signed in. A revocation ends it before the next operation.
    @_spi(Runtime) public private(set) var credential = Credential()
    /// The name of the user who has signed in; nil for a client without a valid token.
    public private(set) var userName: String?
    /// Why the client counts as anonymous.
    @_spi(Runtime) public internal(set) var tokenRefusal = ErrorText(TokenFault.missing)
    var consistency = TableConsistency.inherited
    var address: IPAddress

    private let inbox: ShardInbox
    /// What the running closure has asked for. It comes before what was asked for earlier.
    private var requested: [Callback<Action>] = []
    /// The next one is last.
    private var actions: [Callback<Action>] = []
    private var isRunning = false
    private(set) var isWaiting = false
    /// Whether an operation has run since the client was last idle.
    private var hasOperated = false

    init(_ connection: Connection, at address: IPAddress, on shard: borrowing Shard) {
        self.connection = connection
        self.address = address
        inbox = shard.inbox
    }

    /// A record of a table. Each use of it has this client's rights.
    public func record(_ table: String, _ key: String) -> RecordHandle {
        RecordHandle(key: KeyHandle(client: self, table: table, key: key))
    }

    /// A log in a table. Each use of it has this client's rights.
    public func log(_ table: String, _ key: String) -> LogHandle {
        LogHandle(key: KeyHandle(client: self, table: table, key: key))
    }

    // MARK: What calls and sessions do differently

    func send(_ refusal: Refusal, to connection: Connection, on shard: inout Shard) {}

    /// Everything that was asked for is done.
    func didBecomeIdle(_ connection: Connection, on shard: inout Shard) {}

    /// Throws if the node takes no operation of this client now.
    func admitOperation(of caller: Caller, on shard: inout Shard) throws(Refusal) {}

    /// Gives the connection to a stream of Live. `open` gets its framing, and opens it.
    func handOver(
        toStreamOf type: String, open: @escaping (Subscriber.Format, inout Shard) throws -> Void
    ) {}

    // MARK: Actions

    func enqueue(_ action: @escaping Action) {
        guard connection != nil else { return }
        requested.append(Callback(action))
        guard !isRunning, !isWaiting, requested.count == 1 else { return }
        inbox.makeCallback { (shard, _: Void) in self.resume(on: &shard) { _ in } }(())
    }

    /// Runs `body`, and then what it has asked of the client. Use it to go on from a callback of the
    /// runtime. An error that `body` throws goes to the client.
    @_spi(Runtime)
    public func resume(on shard: inout Shard, _ body: (inout Shard) throws -> Void) {
        guard let connection, connection.isOpen else { return }
        let isOutermost = !isRunning
        isRunning = true
        do { try body(&shard) } catch { fail(with: error, on: &shard) }
        guard isOutermost else { return }
        while !isWaiting, let connection = self.connection, connection.isOpen {
            actions += requested.reversed()
            requested = []
            guard let action = actions.popLast() else { break }
            do { try action.invoke(connection, &shard) } catch { fail(with: error, on: &shard) }
        }
        isRunning = false
        guard let connection = self.connection else { return }
        guard connection.isOpen else { return detach(on: &shard) }
        guard !isWaiting else { return }
        hasOperated = false
        didBecomeIdle(connection, on: &shard)
    }

    /// Holds further actions back until the returned closure has run a step.
    func suspend() -> (inout Shard, (inout Shard) throws -> Void) -> Void {
        isWaiting = true
        return { shard, step in
            self.isWaiting = false
            self.resume(on: &shard, step)
        }
    }

    private func fail(with error: any Error, on shard: inout Shard) {
        requested = []
        actions = []
        guard let connection else { return }
        var refusal = Refusal(
            .internalServerError, "The request failed: the node's output says why")
        switch error {
        case let error as Refusal: refusal = error
        case let error as RequestRefusal: refusal = Refusal(error.status, text: error.message)
        default: shard.log.error("feature failed", ("error", "\(error)"))
        }
        send(refusal, to: connection, on: &shard)
    }

    /// From now on the client does nothing.
    func detach(on shard: inout Shard) {
        connection = nil
        requested = []
        actions = []
    }

    // MARK: The caller

    func signIn(as credential: Credential, on shard: inout Shard) {
        self.credential = credential
        guard credential.hasSignedIn else { return }
        userName = String(decoding: shard.store.owners.name(of: credential.principal.rawValue))
    }

    /// Throws if the client has signed in, and that has ended since.
    func currentCaller(on shard: inout Shard) throws(Refusal) -> Caller {
        guard !credential.hasEnded(in: &shard.store) else {
            userName = nil
            throw Refusal(.unauthorized, text: ErrorText(TokenFault.ended))
        }
        return credential.caller(atMs: shard.turn.wallMs)
    }

    // MARK: Operations

    /// A chain of operations takes a turn for each, so that it holds up nobody.
    func submit(
        _ make: @escaping (Caller, inout Shard) throws -> KeyOperation,
        then: @escaping (WorkResult, inout Shard) throws -> Void
    ) {
        enqueue { [self] _, shard in
            guard hasOperated else { return try begin(make, then: then, on: &shard) }
            let resume = suspend()
            shard.runLater(onShard: shard.shardIndex) { [self] shard in
                resume(&shard) { try begin(make, then: then, on: &$0) }
            }
        }
    }

    private func begin(
        _ make: (Caller, inout Shard) throws -> KeyOperation,
        then: @escaping (WorkResult, inout Shard) throws -> Void, on shard: inout Shard
    ) throws {
        let caller = try currentCaller(on: &shard)
        try admitOperation(of: caller, on: &shard)
        var operation = try make(caller, &shard)
        operation.consistency = consistency
        hasOperated = true
        let resume = suspend()
        shard.submit(operation, from: connection) { shard, result in
            resume(&shard) { try then(result, &$0) }
        }
    }
}
