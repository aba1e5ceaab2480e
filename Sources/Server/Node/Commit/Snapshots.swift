import HTTPAPI
import Storage

/// The snapshots and backups that a shard is working on.
struct Snapshots {
    /// The last turn found a snapshot or a dump to work on.
    var isActive = false
    /// The backups being sent, by connection. `owedHead` is set until the reply has begun.
    var backups: [UInt32: (backup: LiveBackup, owedHead: ReplyShape?, gathered: GatheredBackup?)] =
        [:]
    /// The part that this shard makes for another node's backup.
    var servedParts: [BackupPart] = []
}
