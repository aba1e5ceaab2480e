import Pools
import Safety

// What a shard remembers between the scans that find whom to disconnect. `Shard+Disconnects` makes
// the scans.

/// The pause after a scan of all connections, so that scans take only a part of a shard's time.
struct ScanPause {
    private(set) var endMs: UInt64 = 0

    func isOver(atMs nowMs: UInt64) -> Bool { nowMs >= endMs }

    mutating func begin(atMs nowMs: UInt64, lastingMs: UInt64) { endMs = nowMs + lastingMs }
}

/// Which claims on full pools a shard has answered.
struct PoolClaims {
    /// `PoolCounters.allClaims`, and each pool's own count, when the shard last checked.
    private var seenInAll: UInt64 = 0
    private var seen: [PoolName: UInt64] = [:]
    private var pause = ScanPause()

    var arePending: Bool { @inline(__always) get { PoolCounters.allClaims != seenInAll } }

    /// The earliest time for the next check.
    var nextCheckMs: UInt64 { pause.endMs }

    mutating func beginCheck(ofAllClaims count: UInt64) { seenInAll = count }

    /// Whether a pool with this count of claims has had one since the last check.
    mutating func takeNewClaims(on name: PoolName, count: UInt64) -> Bool {
        seen.updateValue(count, forKey: name) ?? 0 < count
    }

    mutating func endCheck(atMs nowMs: UInt64, pausingMs: UInt64) {
        pause.begin(atMs: nowMs, lastingMs: pausingMs)
    }
}

/// What client memory still charges to users and addresses for a shard's buffers. Buffers come and
/// go, so they are counted again until the sum stops changing.
struct BufferCharges {
    private var countedBytes = 0
    private var isRecountPlanned = false

    /// Tenants are charged for buffers that may be gone, and no timer will count them again.
    var mayBeStale: Bool { countedBytes > 0 && !isRecountPlanned }

    /// True: the caller must start a timer, and call `recountIsDue` when it ends. Once nothing
    /// changes, there is no timer, and the shard may sleep.
    mutating func didCount(bytes: Int) -> Bool {
        defer { countedBytes = bytes }
        guard bytes != countedBytes, !isRecountPlanned else { return false }
        isRecountPlanned = true
        return true
    }

    mutating func recountIsDue() {
        invariant(isRecountPlanned, "buffers are counted again without a timer")
        isRecountPlanned = false
    }

    /// Memory is no longer short, so nobody is charged.
    mutating func didDropCharges() { countedBytes = 0 }
}

/// The checks that close sessions because records or client memory need their memory.
struct SessionEviction {
    private static let warningEveryMs: UInt64 = 1000

    /// Memory is nearly gone, and the last check found nothing to close. So waiting would not help.
    private(set) var hasNothingToClose = false
    private var hasFreedSessions = false
    private var pause = ScanPause()
    private var nextWarningMs: UInt64 = 0

    /// True: the caller must look for sessions to close, and then call `endCheck`. A shard that sheds
    /// load does not pause between checks.
    mutating func beginCheck(atMs nowMs: UInt64, needsMemory: Bool, isSheddingLoad: Bool) -> Bool {
        hasNothingToClose = needsMemory
        return isSheddingLoad || pause.isOver(atMs: nowMs)
    }

    mutating func didEvictSession() { hasNothingToClose = false }

    mutating func endCheck(atMs nowMs: UInt64, pausingMs: UInt64) {
        pause.begin(atMs: nowMs, lastingMs: pausingMs)
    }

    /// An evicted connection has closed, so the memory of its session is free only now.
    mutating func didFreeSession() { hasFreedSessions = true }

    /// True: sessions were freed since the last call, and the caller must trim the heap.
    mutating func takeFreedSessions() -> Bool {
        defer { hasFreedSessions = false }
        return hasFreedSessions
    }

    /// Whether evictions may be logged now.
    mutating func takeDueWarning(atMs nowMs: UInt64) -> Bool {
        guard nowMs >= nextWarningMs else { return false }
        nextWarningMs = nowMs + Self.warningEveryMs
        return true
    }
}
