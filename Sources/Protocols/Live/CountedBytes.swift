import Buffers

/// Memory that changes too often to count each change in `ClientMemory`. It is counted once a turn.
struct CountedBytes {
    private(set) var count: Int

    /// `uncounted` bytes belong to no client.
    init(uncounted: Int = 0) { count = uncounted }

    @inline(__always)
    mutating func update(to bytes: Int, in memory: ClientMemory) {
        guard bytes != count else { return }
        memory.holdBuffer(bytes - count)
        count = bytes
    }
}
