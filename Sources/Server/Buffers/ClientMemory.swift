public import Wire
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
///
/// This is a handle: its copies share the counts, which live as long as the process.
@safe public struct ClientMemory: @unchecked Sendable {
    struct Shared: ~Copyable {
        let bytesMax: Int
        let held = Atomic<Int>(0)
        /// When memory was last refused; 0: never.
        let wantedMs = Atomic<UInt64>(0)
        /// When the shards were last woken to make room.
        let calledMs = Atomic<UInt64>(0)
        /// Each payer's part of what clients keep: transactions, subscriptions and present keys.
        let shares: Guarded<MemoryShares>
    }

    let shared: UnsafeMutablePointer<Shared>

    public init(bytesMax: Int) {
        unsafe shared = .allocate(capacity: 1)
        unsafe shared.initialize(
            to: Shared(
                bytesMax: bytesMax, shares: Guarded(MemoryShares(bytesMax: bytesMax / 2))))
    }

    public var bytesMax: Int { unsafe shared.pointee.bytesMax }

    public var heldBytes: Int { max(0, balanceBytes) }

    /// Negative if more was released than counted, which is a bug.
    public var balanceBytes: Int { unsafe shared.pointee.held.load(ordering: .relaxed) }

    /// Counts further bytes if there is room for them. Two calls at the same moment may both fail
    /// where there was room for one.
    public func reserve(_ bytes: Int) -> Bool {
        if unsafe shared.pointee.held.add(bytes, ordering: .relaxed).newValue <= bytesMax {
            return true
        }
        unsafe shared.pointee.held.subtract(bytes, ordering: .relaxed)
        return false
    }

    /// Whether there is room for further bytes now. Counts nothing.
    public func hasRoom(_ bytes: Int) -> Bool {
        unsafe shared.pointee.held.load(ordering: .relaxed) + bytes <= bytesMax
    }

    /// Counts further bytes even if there is no room, as for the reply to a write that has
    /// happened.
    public func hold(_ bytes: Int) { unsafe shared.pointee.held.add(bytes, ordering: .relaxed) }

    public func release(_ bytes: Int) {
        unsafe shared.pointee.held.subtract(bytes, ordering: .relaxed)
    }

    /// The limit of a queue that can be dropped and rebuilt. It gives way when memory gets short.
    public var backlogBytesMax: Int { bytesMax / (hasRoom(bytesMax / 2) ? 4 : 16) }

    /// The default of `--client-memory`: half of the memory that the records leave. The kernel's
    /// buffers, the log and the snapshot need the other half.
    ///
    /// The upper limit is the memory for records, or 256 MiB if that is more. So a node with a
    /// small `--max-memory` stays small. The lower limit is room for a few of the longest values.
    public static func bytes(available: Int?, records: Int, valueBytesMax: Int) -> Int {
        let most = max(records, 256 << 20)
        let half = available.map { max(0, $0 - records) / 2 } ?? most
        return max(min(half, most), valuesMin * valueBytesMax)
    }

    private static let valuesMin = 4
}

/// The shares of users and of strangers' addresses. Addresses are cheap, so all of them together
/// get at most half.
struct MemoryShares {
    private var all: FairShares
    private var strangers: FairShares

    init(bytesMax: Int) {
        (all, strangers) = (FairShares(countMax: bytesMax), FairShares(countMax: bytesMax / 2))
    }

    /// `mayTakeRest`: a payer that has nothing yet may take all that is free.
    mutating func take(_ bytes: Int, for payer: UInt64, mayTakeRest: Bool) -> Bool {
        let isFirst = mayTakeRest && !all.isHeld(by: payer)
        guard all.take(bytes, for: payer, ignoresShare: isFirst) else { return false }
        // The number of a user begins with 0xFF.
        if payer >> 56 == 0xFF || strangers.take(bytes, for: payer, ignoresShare: isFirst) {
            return true
        }
        all.give(bytes, from: payer)
        return false
    }

    mutating func give(_ bytes: Int, from payer: UInt64) {
        all.give(bytes, from: payer)
        strangers.give(bytes, from: payer)
    }
}

extension RESPWriter {
    /// A writer whose long output is counted as client memory.
    public init(capacity: Int, countedIn clientMemory: ClientMemory) {
        self.init(capacity: capacity) { bytes, isNeeded in
            if !isNeeded { return clientMemory.reserve(bytes) }
            clientMemory.hold(bytes)
            return true
        }
    }
}
