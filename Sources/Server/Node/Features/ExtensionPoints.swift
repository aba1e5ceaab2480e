import Safety

/// The handlers that features have registered with one shard. The shard reaches a feature only
/// through these, and through the objects that a feature puts on a connection.
public struct ExtensionPoints {
    /// Serves a flow whose first message has come.
    public typealias FlowHandler = (Flow, _ first: [UInt8], inout Shard) -> Void

    private(set) var flows: [FlowKind: FlowHandler] = [:]

    /// Serves the flows of this kind that other nodes open. Without a handler they are refused.
    public mutating func acceptFlows(of kind: FlowKind, with handler: @escaping FlowHandler) {
        invariant(flows[kind] == nil, "two features accept the flows \(kind)")
        flows[kind] = handler
    }
}
