import Accounts
import Replication
import Storage
import Glibc
import HTTPAPI
import Journal
import Keyspace
import Machine
public import Options

/// `needletail check`: reads a directory as a start would, but changes nothing in it, and reports
/// whether it is sound. With `--repair` it writes everything that can be read to a new directory.
public enum CheckCommand {
    /// Prints what was found, and returns the process's exit status: 0 if a node can start in the
    /// directory, or if the repaired copy was written.
    public static func run(_ request: CheckRequest) throws -> Int32 {
        let fd = try openDirectory(request.directory)
        defer { close(fd) }
        let isRepair = request.repairInto != nil
        let state = tryLock(fd, isKept: isRepair)
        defer { if case .held(let fd) = state { close(fd) } }
        if state.isTaken {
            guard !isRepair else {
                throw LoadFailure(
                    "check: a node is running in \(request.directory); stop it first, because "
                        + "writes in progress look like damage")
            }
            print("a node is running here: its writes in progress may look incomplete or missing")
        }
        let disk = FileDisk(directory: fd)
        let found: Salvage
        do throws(DiskFailure) {
            found = try Salvage(disk)
        } catch {
            throw LoadFailure(error, in: request.directory)
        }
        var report = found.report
        let isClusterFileSound = checkClusterFile(
            in: request.directory, disk: disk, report: &report, isRunning: state.isTaken)
        printReport(report)
        guard found.report.node != nil else {
            print("empty: no node has stored anything in \(request.directory)")
            return 1
        }
        let isSound = report.isSound && isClusterFileSound
        print(
            "\(isSound ? "sound: a node starts" : "damaged: a node does not start") "
                + "in \(request.directory)")
        guard let target = request.repairInto else { return isSound ? 0 : 1 }
        try writeRepairedCopy(found, from: fd, into: target)
        if !found.report.isSound {
            print("rules and revocations may be lost too: check them before clients connect")
        }
        print("written: the readable data is in \(target)")
        return 0
    }

    /// Reads the file `cluster`, compares the journals with it, and gives a member's damage its own
    /// remedy. Returns false if that file can't be read.
    private static func checkClusterFile(
        in directory: String, disk: FileDisk, report: inout CheckReport, isRunning: Bool
    ) -> Bool {
        let file: ClusterFile?
        do throws(SystemError) {
            file = try ClusterFile.read(in: directory)
        } catch {
            print("\(error)")
            return false
        }
        guard let file, file.isMember else { return true }
        if report.isSound, !isRunning {
            do throws(JournalFailure) {
                let recovery = try Recovery.open(disk)
                try recovery.verifyJournalsReach(
                    file.journalEnds, verdicts: try recovery.scanAndValidateJournals(disk))
            } catch {
                guard case .damage(let damage) = error else {
                    print("\(error)")
                    return false
                }
                report.damage.append(damage)
            }
        }
        report.damage = report.damage.map(\.ofMember)
        return true
    }

    private static func printReport(_ report: CheckReport) {
        for damage in report.damage { print("\(damage)") }
        let damaged = Set(report.damage.map(\.file))
        for cut in report.tornTails where !damaged.contains(cut.file) {
            print("\(cut) at the next start")
        }
        for file in report.leftovers { print("\(file): unused; the next start removes it") }
        guard report.node != nil else { return }
        print(
            "\(report.snapshotRecords) records in the snapshot, \(report.changes) changes in the journal "
                + "since")
    }

    // MARK: The directories

    private static func openDirectory(_ directory: String) throws -> Int32 {
        let fd = unsafe Glibc.open(directory, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard fd >= 0 else {
            let code = errno
            let hint = "check reads a node's directory, and needletail restore checks a backup"
            throw SystemError("open \(directory)", code, hint: code == ENOTDIR ? hint : "")
        }
        return fd
    }

    private enum Lock {
        case free
        /// This process holds the lock, so that no node starts while the directory is copied.
        case held(Int32)
        case taken

        var isTaken: Bool { if case .taken = self { true } else { false } }
    }

    private static func tryLock(_ directory: Int32, isKept: Bool) -> Lock {
        let fd = unsafe openat(directory, "lock", O_RDONLY | O_CLOEXEC)
        // A copy of a directory may lack the lock file. No node runs in such a copy.
        guard fd >= 0 else { return .free }
        let isFree = flock(fd, LOCK_EX | LOCK_NB) == 0
        if isFree, isKept { return .held(fd) }
        close(fd)
        return isFree ? .free : .taken
    }

    private static func writeRepairedCopy(
        _ found: Salvage, from source: Int32, into target: String
    ) throws {
        guard unsafe mkdir(target, 0o700) == 0 else {
            throw SystemError("make directory \(target)", errno, hint: "give --repair a new one")
        }
        let fd = try openDirectory(target)
        defer { close(fd) }
        do throws(DiskFailure) {
            let disk = FileDisk(directory: source)
            let other = FileDisk(directory: fd)
            // The node's id, its secrets, and the options that a restore has left.
            let names = [DataDirectory.idName, SigningKey.file.name, KeyspaceSeed.file.name]
            for name in names + [LineageFile.name, FileNames.options] {
                guard try disk.list("").contains(name) else { continue }
                let bytes = try disk.contents(name, bytesMax: .max) ?? []
                let file = try other.create(name)
                defer { other.close(file) }
                try other.write(file, bytes)
                try other.sync(file)
            }
            try found.writeRepairedCopy(from: disk, into: other)
        } catch {
            throw LoadFailure(error, in: target)
        }
        let loading = Loading(
            FileDisk(directory: fd), in: target, shardCount: found.shardCount,
            keyspace: Keyspace.Settings(seed: Randomness.uint64()),
            parseSettings: TableSettingsBody.readStored, log: Logger(level: .warn, format: .text))
        let droppedCount = try loading.dropUnfitChanges()
        if droppedCount > 0 {
            print("\(droppedCount) changes are left out, because what they changed is lost")
        }
    }
}
