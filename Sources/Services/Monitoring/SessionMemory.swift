/// How much memory the sockets and their TLS and HTTP/2 may take: what the records and client memory
/// leave of the machine. A fixed part would be too small beside few records, or too large beside many.
public struct SessionMemory: Sendable {
    private let machineBytes: Int
    /// For the kernel, the journal, snapshots, a password hash and the shards themselves.
    private let spareBytes: Int

    /// nil: the machine's memory is not known, so there is no limit.
    public init(machineBytes: Int?, shardBytes: Int, hashBytes: Int) {
        let machine = machineBytes ?? 1 << 50
        self.machineBytes = machine
        // A hash is brief, so it may use the sixteenth that `LoadShedding` keeps free. But it must
        // fit even when requests have taken their reserve.
        spareBytes = max(
            machine / 16 + max(machine / 16, shardBytes), shardBytes + hashBytes + machine / 32)
    }

    /// The part that unread input may take. The kernel slows all connections of a machine when its
    /// sockets hold about twice as much.
    public var unreadInputBytesMax: Int { machineBytes / 32 }

    /// The part that subscribers leave for requests.
    public var reserveBytes: Int { machineBytes / 32 }

    /// Subscribers always get a little, so that a node with full records still serves HTTPS.
    public func bytesMax(beside others: Int) -> Int {
        max(machineBytes - spareBytes - others, machineBytes / 24) + reserveBytes
    }
}
