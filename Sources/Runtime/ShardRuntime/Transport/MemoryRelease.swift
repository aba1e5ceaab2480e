import Safety

/// When a shard next gives unused buffers, blocks and frames back to the kernel.
///
/// Memory is released only after it was unused for a while, because a burst often comes again.
struct MemoryRelease {
    static let delayMs: UInt64 = 1000

    /// nil while there is no unused memory.
    private(set) var dueMs: UInt64?
    private var hasFreedFrames = false

    mutating func didFindUnusedMemory(atMs nowMs: UInt64) {
        dueMs = nowMs + Self.delayMs
    }

    /// Frames go back to the allocator, which keeps their pages until the heap is trimmed.
    mutating func didFreeFrames() { hasFreedFrames = true }

    /// A turn has released as much as it may, and more is left.
    mutating func continueSoon(afterMs nowMs: UInt64) { dueMs = nowMs + 1 }

    /// All that was due is released. True: the caller must trim the heap.
    ///
    /// The next turn may be far away, so the next release is planned now if `hasMore`.
    mutating func finish(atMs nowMs: UInt64, hasMore: Bool) -> Bool {
        invariant(dueMs != nil, "memory is released that was not found unused")
        dueMs = hasMore ? nowMs + Self.delayMs : nil
        defer { hasFreedFrames = false }
        return hasFreedFrames
    }
}
