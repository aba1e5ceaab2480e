import HTTPAPI
public import Machine
public import Node
public import Options

/// Serves logs by the Durable Streams protocol, at `/{t}/log/{k}`.
public struct DurableStreamsFeature: Feature {
    public init(_ configuration: Configuration, log: Logger) {}

    public func attach(to extensions: inout ExtensionPoints) {
        extensions.serve(.log, with: LogRoute.serve)
        extensions.acceptFlows(of: .http, with: LogRoute.accept)
        extensions.renderEntries(with: EntryReader())
    }
}
