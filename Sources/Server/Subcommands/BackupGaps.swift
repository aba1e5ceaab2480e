import Keyspace
import Machine
import Storage

/// What a backup lacks. A restore goes on without it, and ends with another exit status.
struct BackupGaps {
    /// The files without bytes.
    var fileCount = 0
    private var logCount = 0
    private var isOfUnfinishedRestore = false

    /// Finds the record that shows that the backup's node had got only a part of an earlier backup.
    mutating func check(_ record: BackupRecord, in table: [UInt8], of space: Space) {
        guard record.key == StoredSetting.restoreName, space == .shared,
            table == ReservedTable.name(of: ReservedTable.settings)
        else { return }
        isOfUnfinishedRestore = record.value == StoredSetting.unfinishedRestore
    }

    /// Names the log at once if the backup lacks some of its entries.
    mutating func check(_ log: RestoredLog, in table: [UInt8], of space: Space) {
        guard log.lostCount > 0 else { return }
        logCount += 1
        let name = Self.name(ofLog: log.expectation.key, in: table, of: space)
        printError("the backup lacks the oldest \(log.lostCount) entries of the log \(name)")
    }

    func exitStatus() -> Int32 {
        let status = Backups.exitStatus(lostFiles: fileCount)
        if logCount > 0 {
            printError("the backup lacks entries of \(logCount) logs: another backup may have them")
        }
        if isOfUnfinishedRestore {
            printError(
                "the backup lacks records, because a restore into its node had not finished: "
                    + "use the backup that was being restored")
        }
        return logCount > 0 || isOfUnfinishedRestore ? Backups.incompleteCode : status
    }

    /// The name is quoted, because a user's key may have a terminal's control characters.
    static func name(ofLog key: [UInt8], in table: [UInt8], of space: Space) -> String {
        let path = Logger.quoted(String(decoding: table + [UInt8(ascii: "/")] + key, as: UTF8.self))
        return space == .shared ? path : "\(path) in the private space \(space.rawValue)"
    }
}
