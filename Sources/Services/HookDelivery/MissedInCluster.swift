import Hooks
import Identity
import Storage

/// The time of the oldest change that a webhook has missed at any node that sends.
///
/// Any node may be the next to send, and its scan finds a deletion only by the tombstone. So each
/// node reads the stored statuses of the webhooks, a few at a time and round after round.
struct MissedInCluster {
    private static let hooksPerStep = 64

    /// As the last rounds have found it. `Int64.max`: no webhook is behind.
    private(set) var sinceMs = Int64.max
    private var lastFoundMs: Int64 = 0
    private var roundSinceMs = Int64.max
    private var lastKey: [UInt8] = []

    mutating func readMoreStatuses(from service: HookService, in store: inout Store) {
        // Only the admin has webhooks.
        let prefix = HookRecord.hook(id: HookRecord.id(user: .admin, name: [])).key
        let keys = store.nextHookKeys(withPrefix: prefix, after: &lastKey, count: Self.hooksPerStep)
        for key in keys ?? [HookRecord.hook(id: HookRecord.pusherID).key] {
            guard case .hook(let id) = HookRecord(key), let stored = store.hook(id) else {
                continue
            }
            let status = service.status(of: stored, in: &store)
            if status.isStopped(stored.hook) { continue }
            roundSinceMs = min(roundSinceMs, status.missedSinceMs)
        }
        if keys == nil { finishRound(atMs: store.wallMs) }
    }

    private mutating func finishRound(atMs nowMs: Int64) {
        // Under a map, the status of a dead node no longer counts. The next senders of its groups
        // need some time to find what it has missed.
        if roundSinceMs <= sinceMs || nowMs - lastFoundMs > Checkpoint.lagMsMax {
            sinceMs = roundSinceMs
            lastFoundMs = nowMs
        }
        roundSinceMs = .max
        lastKey = []
    }
}
