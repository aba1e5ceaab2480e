import Glibc
import Machine

/// When the node last served a whole backup. That is the time of an empty file in its directory, so
/// it survives a restart.
public final class LastBackup: Sendable {
    /// A daily backup may be late, or fail once.
    private static let overdueMs: UInt64 = 2 * 86_400_000

    private let path: String
    private let time = Guarded(0)

    /// In seconds since 1970. 0: there was none.
    public var timeS: Int { time.withLock { $0 } }

    public init(directory: String) { path = directory + "/last-backup" }

    /// Call at the start. A node that never made a backup expects none.
    public func loadLastBackupTime() {
        var status = stat()
        guard unsafe stat(path, &status) == 0 else { return }
        scheduleOverdueWarning(afterS: status.st_mtim.tv_sec)
    }

    /// Waits for the disk, so no shard calls it.
    func recordBackup(log: Logger) {
        scheduleOverdueWarning(afterS: Int(Clock.wallMs() / 1000))
        // Truncating sets the time.
        let fd = unsafe open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0o600)
        guard fd >= 0 else {
            let error = SystemError("create \(path)", errno)
            return log.warn("time of backup not stored", ("error", "\(error)"))
        }
        close(fd)
    }

    private func scheduleOverdueWarning(afterS lastS: Int) {
        time.withLock { $0 = lastS }
        let ageMs = UInt64(clamping: Int(Clock.wallMs() / 1000) - lastS) * 1000
        problems.raise(
            .backupOverdue, "The last backup of this node is more than two days old.",
            afterMs: Self.overdueMs - min(ageMs, Self.overdueMs))
    }
}
