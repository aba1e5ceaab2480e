public import HTTPAPI
public import Live
import Safety
public import ShardRuntime

/// What features have added to one shard's router.
public struct Routes {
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
    package var pages: [(exists: ([UInt8]) -> Bool, route: DeclaredRoute)] = []
    private var states: [ObjectIdentifier: AnyObject] = [:]
    private(set) var upgrade: UpgradeHandler?
    private(set) var uploadPrefix: StaticString?

    package mutating func add(_ route: DeclaredRoute) { declared.add(route) }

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
}

extension StateKey where State == Routes {
    /// Where a feature registers its routes.
    @inlinable public static var routes: Self { unsafe Self(.routes) }
}
