import HTTPAPI
import Storage

/// Requests that wait for a snapshot, and how many snapshots had ended when they asked.
struct Snapshots {
    /// The last turn found a snapshot or a dump to work on.
    var isActive = false
    var waiters: [UInt64] = []
    var ended: UInt64 = 0
    /// The backups being sent, by line. `owedHead` is set until the reply has begun.
    var backups: [UInt32: (backup: LiveBackup, owedHead: ReplyShape?, gathered: GatheredBackup?)] =
        [:]
    /// The part that this shard makes for another node's backup.
    var servedParts: [BackupPart] = []
}
