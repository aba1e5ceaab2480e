public import HTTPAPI
public import Live
import Safety
public import ShardRuntime
import Wire

/// What features have added to one shard's router.
///
/// It is not copyable, so that a request which asks it counts no reference.
public struct Routes: ~Copyable {
    /// Says whether a backend has signed a request, in a way that only a feature knows.
    public typealias BackendCheck = (borrowing Request, _ nowMs: Int64) -> Bool
    /// Answers the handshake of a subscribe URL that asks for a WebSocket, even a malformed one. The topics
    /// have been admitted; nil: the node has too many tables.
    public typealias UpgradeHandler = (
        Connection, borrowing Request, ReplyFormat, _ topics: [Streams.RequestedTopic]?,
        Streams.SubscriberOptions, inout Shard
    ) -> Void

    private(set) var declared = DeclaredRoutes()
    private var backendChecks: [Callback<BackendCheck>] = []
    private var states: [ObjectIdentifier: AnyObject] = [:]
    private(set) var upgrade: UpgradeHandler?

    package mutating func add(_ route: DeclaredRoute) { declared.add(route) }

    /// The one object of this class that a feature's handlers share on this shard.
    public mutating func state<State: AnyObject>(orMake make: () -> State) -> State {
        let state = states[ObjectIdentifier(State.self)] as? State ?? make()
        states[ObjectIdentifier(State.self)] = state
        return state
    }

    /// A request that `check` accepts counts as a backend's, so no rate applies to it.
    public mutating func registerBackendCheck(_ check: @escaping BackendCheck) {
        backendChecks.append(Callback(check))
    }

    /// Takes the subscriptions that ask for a WebSocket. Without a handler they get Server-Sent Events.
    public mutating func registerUpgradeHandler(_ handler: @escaping UpgradeHandler) {
        invariant(upgrade == nil, "two features upgrade subscriptions")
        upgrade = handler
    }

    // MARK: Requests

    /// Whether the request is an upload which the node will examine.
    @inline(never)
    func isUpload(_ request: borrowing Request, on connection: Connection) -> Bool {
        request.method == .put && connection.flags.isDisjoint(with: [.refused, .needsTLS])
            && declared.streamsBody(at: request.path)
    }

    /// Whether a route takes the request's body. If not, the body is read and discarded.
    func acceptsBody(
        of request: borrowing Request, on connection: Connection, hasTestRoutes: Bool,
        scratch: ByteWriter
    ) -> Bool {
        let method = request.method
        guard method == .put || method == .post || method == .patch else { return false }
        let raw = request.path
        if hasTestRoutes, raw.equals("/_test/echo") { return true }
        let path = TablePath.parse(raw, scratch: scratch)
        let route = path.kind == .none ? Route.matchFixedPath(raw) : Router.tableRoute(of: path)
        if let operation = route?.row.operation(method), operation.body != .none { return true }
        let isBelowTable = path.kind == .log && !declared.reserves(raw, for: method)
        var routes = declared.matching(raw, isBelowTable: isBelowTable)
        if routes.isEmpty, path.kind == .none {
            routes = declared.fallbacks(for: request, on: connection)
        }
        let taking = routes.first { $0.takes(method) }
        return taking.map { $0.body != .none } ?? false
    }

    /// Every request comes here, so a node without such checks counts no reference.
    @inline(__always)
    func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool {
        !backendChecks.isEmpty && Self.passes(request, oneOf: backendChecks, atMs: nowMs)
    }

    @inline(never)
    private static func passes(
        _ request: borrowing Request, oneOf checks: [Callback<BackendCheck>], atMs nowMs: Int64
    ) -> Bool {
        checks.contains { $0.invoke(request, nowMs) }
    }
}

extension StateKey where State == Routes {
    /// Where a feature registers its routes.
    @inlinable public static var routes: Self { unsafe Self(.routes) }
}
