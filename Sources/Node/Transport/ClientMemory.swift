import Machine
import Synchronization

/// The memory that the node holds for its clients, counted for all shards together: requests that
/// are still arriving, replies that were not read yet, and what a connection remembers, such as its
/// subscriptions.
///
/// `--max-memory` bounds the records; this bounds the rest. Without it, clients that don't read
/// their replies could make the kernel kill a node whose records are within their limit.
///
/// Ask before allocating memory whose size a client decides, and give back the same number after
/// freeing it. The few kilobytes that every connection has are not counted.
@safe struct ClientMemory: ~Copyable {
    let bytesMax: Int
    private let held = Atomic<Int>(0)
    /// When memory was last refused; 0: never.
    let wantedMs = Atomic<UInt64>(0)
    /// When the shards were last woken to make room.
    let calledMs = Atomic<UInt64>(0)

    init(bytesMax: Int) { self.bytesMax = bytesMax }

    var heldBytes: Int { max(0, held.load(ordering: .relaxed)) }

    /// Counts further bytes if there is room for them. Two calls at the same moment may both fail
    /// where there was room for one.
    func reserve(_ bytes: Int) -> Bool {
        if held.add(bytes, ordering: .relaxed).newValue <= bytesMax { return true }
        held.subtract(bytes, ordering: .relaxed)
        return false
    }

    /// Whether there is room for further bytes now. Counts nothing.
    func hasRoom(_ bytes: Int) -> Bool { held.load(ordering: .relaxed) + bytes <= bytesMax }

    /// Counts further bytes even if there is no room, as for the reply to a write that has
    /// happened.
    func hold(_ bytes: Int) { held.add(bytes, ordering: .relaxed) }

    func release(_ bytes: Int) { held.subtract(bytes, ordering: .relaxed) }

    /// The default of `--client-memory`: half of the memory that the records leave. The kernel's
    /// buffers, the log and the snapshot need the other half.
    ///
    /// The upper limit is the memory for records, or 256 MiB if that is more. So a node with a
    /// small `--max-memory` stays small. The lower limit is room for a few of the longest values.
    static func bytes(available: Int?, records: Int, valueBytesMax: Int) -> Int {
        let most = max(records, 256 << 20)
        let half = available.map { max(0, $0 - records) / 2 } ?? most
        return max(min(half, most), valuesMin * valueBytesMax)
    }

    private static let valuesMin = 4
}

extension NodeState {
    /// See `ClientMemory.reserve`.
    func reserve(_ bytes: Int) -> Bool { clientMemory.reserve(bytes) }

    /// Releases bytes that were counted in `ClientMemory`.
    func release(_ bytes: Int) { clientMemory.release(bytes) }

    func releaseBody(_ bytes: Int, of holder: Holder?) {
        if bytes > 0, let holder { bodyShares.withLock { $0.give(bytes, from: holder.number) } }
        bodyBytes.subtract(bytes, ordering: .relaxed)
        release(bytes)
    }
}
