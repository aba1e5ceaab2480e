public import Machine
public import Pools
import Safety

/// The handlers that features have registered with one shard. The shard reaches a feature only
/// through these, and through the objects that a feature puts on a connection.
public struct ExtensionPoints {
    /// Serves a flow whose first message has come.
    public typealias FlowHandler = (Flow, _ first: [UInt8], inout Shard) -> Void

    /// What a shard tells its observers.
    public enum Event {
        /// The shard has loaded its records, or has merged some from another node.
        case recordsArrived
        /// A member has joined or left, died or returned.
        case membersChanged
        /// The shard has a new map, or the same map after a change of the members.
        case mapChanged
    }

    /// What takes the new connections of each feature's listener, in the order of the sockets.
    private(set) var listeners: [Callback<(Connection, inout Shard) -> Void>] = []
    private(set) var flows: [FlowKind: Callback<FlowHandler>] = [:]
    private(set) var pools: [PoolName: Guarded<Pool>] = [:]
    fileprivate var observers: [(event: Event, notify: Callback<(inout Shard) -> Void>)] = []

    /// Call in the order of the sockets.
    package mutating func addListener(_ accept: @escaping (Connection, inout Shard) -> Void) {
        listeners.append(Callback(accept))
    }

    /// Serves the flows of this kind that other nodes open. Without a handler they are refused.
    public mutating func acceptFlows(of kind: FlowKind, with handler: @escaping FlowHandler) {
        invariant(flows[kind] == nil, "two features accept the flows \(kind)")
        flows[kind] = Callback(handler)
    }

    /// Lets the shard take a share of this pool back for another tenant, by closing connections.
    public mutating func registerEvictablePool(_ pool: Guarded<Pool>, named name: PoolName) {
        pools[name] = pool
    }

    /// Calls `notify` each time that this happens.
    public mutating func observe(_ event: Event, with notify: @escaping (inout Shard) -> Void) {
        observers.append((event, Callback(notify)))
    }
}

extension Shard {
    @inline(never)
    mutating func notifyObservers(of event: ExtensionPoints.Event) {
        for observer in extensions.observers where observer.event == event {
            observer.notify.invoke(&self)
        }
    }
}
