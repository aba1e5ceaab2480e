/// Information about the node that is fixed at its start.
public struct NodeInfo: Sendable {
    public let version: String
    public let nodeID: String
    /// `uring` or `epoll`.
    public let driver: String
    /// The `host:port` that clients and other nodes should use.
    public let address: String
    public let startedMs: Int64
    /// The absolute path of `--dir`.
    public let directory: String

    public init(
        version: String, nodeID: String, driver: String, address: String, startedMs: Int64,
        directory: String
    ) {
        self.version = version
        self.nodeID = nodeID
        self.driver = driver
        self.address = address
        self.startedMs = startedMs
        self.directory = directory
    }

    public var port: String { String(address.split(separator: ":").last ?? "0") }

    /// The body of `/health`.
    public func healthJSON(queueSize: Int) -> String {
        #"{"status":"healthy","node_id":"\#(nodeID)","service":"needletail","queue_size":\#(queueSize)}"#
    }
}
