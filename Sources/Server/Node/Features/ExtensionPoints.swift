public import HTTPAPI
public import Machine
public import Pools
import Safety

/// The handlers that features have registered with one shard. The shard reaches a feature only
/// through these, and through the objects that a feature puts on a connection.
public struct ExtensionPoints {
    /// Serves a flow whose first message has come.
    public typealias FlowHandler = (Flow, _ first: [UInt8], inout Shard) -> Void
    /// Serves a request that has passed the checks of its row in the route table.
    public typealias RouteHandler = (Connection, borrowing Request, ReplyShape, inout Shard) -> Void
    /// Answers the handshake of a subscribe URL that asks for a WebSocket, even a malformed one. The topics
    /// have been admitted; nil: the node has too many tables.
    public typealias UpgradeHandler = (
        Connection, borrowing Request, ReplyShape, _ topics: [Shard.Wanted]?, Shard.Listener,
        inout Shard
    ) -> Void

    /// What a shard tells its observers.
    public enum Event {
        /// The shard has loaded its records, or has merged some from another node.
        case recordsArrived
        /// A member has joined or left, died or returned.
        case membersChanged
        /// The shard has a new map, or the same map after a change of the members.
        case mapChanged
    }

    private(set) var routes: [Route: RouteHandler] = [:]
    private(set) var pathHandlers: [any PathHandler] = []
    private(set) var hasPage: ((RawSpan) -> Bool)?
    private(set) var upgrade: UpgradeHandler?
    private(set) var uploadPrefix: StaticString?
    private(set) var listeners: [ListenerKind: (Connection, inout Shard) -> Void] = [:]
    private(set) var flows: [FlowKind: FlowHandler] = [:]
    private(set) var pools: [PoolName: Guarded<Pool>] = [:]
    private(set) var entryRenderer: (any EntryRenderer)?
    fileprivate var observers: [(event: Event, notify: (inout Shard) -> Void)] = []

    /// Serves a row of the route table, other than the node's own. Without a handler it gets 404.
    public mutating func serve(_ route: Route, with handler: @escaping RouteHandler) {
        invariant(routes[route] == nil, "two features serve the route \(route)")
        routes[route] = handler
    }

    /// Says which paths belong to the route `page`, whose row names none.
    public mutating func findPages(with hasPage: @escaping (_ path: RawSpan) -> Bool) {
        invariant(self.hasPage == nil, "two features have pages")
        self.hasPage = hasPage
    }

    /// Offers the handler each request that no route and no table has taken.
    public mutating func servePaths(with handler: any PathHandler) { pathHandlers.append(handler) }

    /// Takes the subscriptions that ask for a WebSocket. Without a handler they get Server-Sent Events.
    public mutating func upgradeSubscriptions(with handler: @escaping UpgradeHandler) {
        invariant(upgrade == nil, "two features upgrade subscriptions")
        upgrade = handler
    }

    /// Routes each PUT below this path before its body has arrived. See `UploadReceiver`.
    public mutating func acceptUploads(below prefix: StaticString) {
        invariant(uploadPrefix == nil, "two features accept uploads")
        uploadPrefix = prefix
    }

    /// Takes the new connections of a listener. `begin` installs a `ConnectionHandler` on each.
    public mutating func acceptConnections(
        from listener: ListenerKind, with begin: @escaping (Connection, inout Shard) -> Void
    ) {
        invariant(listener.belongsToFeature, "the node serves the listener \(listener) itself")
        invariant(listeners[listener] == nil, "two features accept connections from \(listener)")
        listeners[listener] = begin
    }

    /// Serves the flows of this kind that other nodes open. Without a handler they are refused.
    public mutating func acceptFlows(of kind: FlowKind, with handler: @escaping FlowHandler) {
        invariant(flows[kind] == nil, "two features accept the flows \(kind)")
        flows[kind] = handler
    }

    /// Writes the events of streams in the dialect `durable`.
    public mutating func renderEntries(with renderer: any EntryRenderer) {
        invariant(entryRenderer == nil, "two features render entries")
        entryRenderer = renderer
    }

    /// Lets the shard take a share of this pool back for another payer, by closing connections.
    public mutating func addPool(_ pool: Guarded<Pool>, named name: PoolName) { pools[name] = pool }

    /// Calls `notify` each time that this happens.
    public mutating func observe(_ event: Event, with notify: @escaping (inout Shard) -> Void) {
        observers.append((event, notify))
    }
}

extension Shard {
    @inline(never)
    mutating func notifyObservers(of event: ExtensionPoints.Event) {
        for observer in extensions.observers where observer.event == event {
            observer.notify(&self)
        }
    }
}
