public import HTTPAPI
public import Live
import Safety
public import ShardRuntime
import Wire

/// What features have added to one shard's router.
///
/// It is not copyable, so that a request which asks it counts no reference.
public struct Routes: ~Copyable {
    package typealias DeclaredHandler =
        @Sendable (Connection, borrowing Request, ReplyFormat, inout Shard) -> Void
    /// Answers the handshake of a subscribe URL that asks for a WebSocket, even a malformed one. The topics
    /// have been admitted; nil: the node has too many tables.
    public typealias UpgradeHandler = (
        Connection, borrowing Request, ReplyFormat, _ topics: [Streams.RequestedTopic]?,
        Streams.SubscriberOptions, inout Shard
    ) -> Void

    private(set) var declared = DeclaredRoutes()
    private(set) var pathHandlers: [any PathHandler] = []
    private var pages: [(exists: Callback<([UInt8]) -> Bool>, route: DeclaredRoute)] = []
    private var states: [ObjectIdentifier: AnyObject] = [:]
    private(set) var upgrade: UpgradeHandler?
    private var uploadPrefix: StaticString?

    package mutating func add(_ route: DeclaredRoute) { declared.add(route) }

    package mutating func addPages(
        _ route: DeclaredRoute, where exists: @escaping ([UInt8]) -> Bool
    ) {
        pages.append((Callback(exists), route))
    }

    /// The one object of this class that a feature's handlers share on this shard.
    public mutating func state<State: AnyObject>(orMake make: () -> State) -> State {
        let state = states[ObjectIdentifier(State.self)] as? State ?? make()
        states[ObjectIdentifier(State.self)] = state
        return state
    }

    /// Offers the handler each request that no route and no table has taken.
    public mutating func registerPathHandler(_ handler: any PathHandler) {
        pathHandlers.append(handler)
    }

    /// Takes the subscriptions that ask for a WebSocket. Without a handler they get Server-Sent Events.
    public mutating func registerUpgradeHandler(_ handler: @escaping UpgradeHandler) {
        invariant(upgrade == nil, "two features upgrade subscriptions")
        upgrade = handler
    }

    /// Routes each PUT below this path before its body has arrived. See `UploadReceiver`.
    public mutating func acceptUploads(below prefix: StaticString) {
        invariant(uploadPrefix == nil, "two features accept uploads")
        uploadPrefix = prefix
    }

    // MARK: Requests

    func pageRoutes(at path: [UInt8]) -> [DeclaredRoute] {
        pages.filter { $0.exists.invoke(path) }.map(\.route)
    }

    /// Whether the request is an upload which the node will examine.
    @inline(never)
    func isUpload(_ request: borrowing Request, on connection: Connection) -> Bool {
        guard let uploadPrefix else { return false }
        return request.method == .put && connection.flags.isDisjoint(with: [.refused, .needsTLS])
            && request.path.begins(with: uploadPrefix)
    }

    /// Whether a route takes the request's body. If not, the body is read and discarded.
    func acceptsBody(of request: borrowing Request, hasTestRoutes: Bool, scratch: ByteWriter)
        -> Bool
    {
        let method = request.method
        guard method == .put || method == .post || method == .patch else { return false }
        let raw = request.path
        if hasTestRoutes, raw.equals("/_test/echo") { return true }
        let path = TablePath.parse(raw, scratch: scratch)
        if path.kind == .none, pathHandlers.contains(where: { $0.acceptsBody(at: raw) }) {
            return true
        }
        let route = path.kind == .none ? Route.matchFixedPath(raw) : Router.tableRoute(of: path)
        if let operation = route?.row.operation(method), operation.body != .none { return true }
        let isBelowTable = path.kind == .log && !declared.reserves(raw, for: method)
        let taking = declared.matching(raw, isBelowTable: isBelowTable).first { $0.takes(method) }
        return taking.map { $0.body != .none } ?? false
    }

    /// Every request comes here, so a node without path handlers counts no reference.
    @inline(__always)
    func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool {
        !pathHandlers.isEmpty && Self.isSigned(request, forOneOf: pathHandlers, atMs: nowMs)
    }

    @inline(never)
    private static func isSigned(
        _ request: borrowing Request, forOneOf handlers: [any PathHandler], atMs nowMs: Int64
    ) -> Bool {
        handlers.contains { $0.isFromBackend(request, atMs: nowMs) }
    }

}

extension StateKey where State == Routes {
    /// Where a feature registers its routes.
    @inlinable public static var routes: Self { unsafe Self(.routes) }
}
