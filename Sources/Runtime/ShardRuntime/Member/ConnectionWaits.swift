/// What each connection waits for whose input is paused for the cluster.
struct ConnectionWaits {
    /// By the number of the connection. An entry may outlast its connection.
    private(set) var byConnection: [UInt32: ClusterWait] = [:]
    private var writeWaitCount: UInt64 = 0

    /// A wait for a write that differs from all earlier ones. So a late answer can't resume another
    /// request, or the next connection in the same slot.
    mutating func makeWriteWait() -> ClusterWait {
        writeWaitCount += 1
        return .write(wait: writeWaitCount)
    }

    mutating func begin(_ wait: ClusterWait, ofConnection number: UInt32) {
        byConnection[number] = wait
    }

    /// False: the connection waits for something else by now, or for nothing.
    mutating func end(_ wait: ClusterWait, ofConnection number: UInt32) -> Bool {
        guard byConnection[number] == wait else { return false }
        byConnection[number] = nil
        return true
    }
}
