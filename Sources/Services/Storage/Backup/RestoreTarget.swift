import Glibc
public import Journal
import Machine
import Safety

/// The directory that a backup is restored into.
///
/// The files arrive in a folder inside it, because the directory itself may be a mount point. They
/// move up when all are checked. The manifest moves last, and no node starts with a part of them.
public final class RestoreTarget {
    private static let folder = "restore.new"

    private let directory: String
    private let disk: FileDisk
    private var file: (open: DiskFile, bytes: Int)?
    private var hasFiles = false

    /// Refuses a directory that has anything but what a failed restore leaves.
    public static func requireEmpty(_ directory: String) throws(LoadFailure) {
        let names: [String]
        do throws(DiskFailure) {
            names = try FileDisk(directory: AT_FDCWD).list(directory)
        } catch {
            throw LoadFailure("\(SystemError("list \(directory)", error.errno))")
        }
        if let name = names.first(where: { ![folder, "lock", "lost+found"].contains($0) }) {
            throw LoadFailure("\(directory) is not empty (it has \(name)); give a new directory")
        }
        for name in [
            "lock", folder, "\(folder)/\(FileNames.journals)", "\(folder)/\(FileNames.files)",
        ] {
            var status = stat()
            if unsafe lstat("\(directory)/\(name)", &status) == 0,
                status.st_mode & S_IFMT == S_IFLNK
            {
                throw LoadFailure("\(directory)/\(name) is a symbolic link; give a new directory")
            }
        }
    }

    /// A node must not take the directory of a killed restore for a new one. It would serve no
    /// records, and with the default rules.
    public static func requireNoUnfinishedRestore(in directory: String) throws(LoadFailure) {
        let names = (try? FileDisk(directory: AT_FDCWD).list(directory)) ?? []
        guard names.contains(folder), !names.contains(FileNames.manifest) else { return }
        throw LoadFailure(
            "a restore into \(directory) has not finished: run it again, or remove \(folder) there "
                + "to start without records")
    }

    /// The caller holds the directory's lock.
    public init(_ disk: FileDisk, in directory: String) throws(LoadFailure) {
        self.disk = disk
        self.directory = directory
        try Self.requireEmpty(directory)
        discard()
        try mappingDiskFailure { () throws(DiskFailure) in
            try disk.makeDirectory(Self.folder)
            try disk.makeDirectory(stagedPath(FileNames.journals))
        }
    }

    public func add(_ piece: BackupReader.Piece) throws(LoadFailure) {
        try mappingDiskFailure { () throws(DiskFailure) in
            switch piece {
            case .file(let path):
                try closeFile()
                if path.hasPrefix(FileNames.files) { try makeFilesFolder() }
                file = (try disk.create(stagedPath(path)), 0)
            case .contents(let bytes):
                guard let (open, offset) = file else { return }
                try disk.write(open, Array(bytes), at: offset)
                file = (open, offset + bytes.count)
            case .part: break
            }
        }
    }

    /// Where the files arrive. All else in it is removed at the end.
    public var stagingPath: String { "\(directory)/\(Self.folder)" }

    public func stagingDisk() throws(LoadFailure) -> FileDisk {
        try mappingDiskFailure { () throws(DiskFailure) in
            FileDisk(directory: try disk.open(Self.folder, forWriting: false).number)
        }
    }

    /// Takes the synced bytes of a user's file from a path below `stagingPath`.
    public func addFile(movingFrom path: String, as name: String) throws(LoadFailure) {
        try mappingDiskFailure { () throws(DiskFailure) in
            try makeFilesFolder()
            try disk.rename(
                String(path.dropFirst(directory.count + 1)),
                to: stagedPath("\(FileNames.files)/\(name)"))
        }
    }

    private func makeFilesFolder() throws(DiskFailure) {
        if !hasFiles { try disk.makeDirectory(stagedPath(FileNames.files)) }
        hasFiles = true
    }

    /// Reads the files as `needletail check` does. Call it when all have arrived.
    public func verify() throws(LoadFailure) {
        let report = try mappingDiskFailure { () throws(DiskFailure) in
            try closeFile()
            try disk.syncDirectory(stagedPath(FileNames.journals))
            if hasFiles { try disk.syncDirectory(stagedPath(FileNames.files)) }
            let folder = try disk.open(Self.folder, forWriting: false)
            defer { disk.close(folder) }
            return try Salvage(FileDisk(directory: folder.number)).report
        }
        if let damage = report.damage.first {
            throw LoadFailure(
                "the backup's file \(damage.file) at byte \(damage.offset): \(damage.what)")
        }
        guard report.node != nil else { throw LoadFailure("the backup has no manifest") }
    }

    /// Adds a journal with these records to the verified files, as one more run of a node would.
    public func addJournal(of records: [[UInt8]]) throws(LoadFailure) {
        guard !records.isEmpty else { return }
        let staging = try stagingDisk()
        let files: RunFiles
        do throws(JournalFailure) {
            let recovery = try Recovery.open(staging)
            let verdicts = try recovery.scanAndValidateJournals(staging)
            files = RunFiles(staging, after: recovery, verdicts, shards: 1, zeroed: false)
        } catch {
            throw LoadFailure(error, in: stagingPath)
        }
        try mappingDiskFailure { () throws(DiskFailure) in
            let segment = try files.firstSegment(of: 0)
            defer { staging.close(segment.file) }
            var writer = JournalWriter(segment)
            try writer.writeAndSync(records, to: staging)
        }
    }

    /// Moves the verified files into place.
    public func finish() throws(LoadFailure) {
        try mappingDiskFailure { () throws(DiskFailure) in
            let names = try disk.list(Self.folder)
            for name in [
                FileNames.snapshot, FileNames.journals, FileNames.files, FileNames.options,
                FileNames.manifest,
            ]
            where names.contains(name) {
                try disk.rename(stagedPath(name), to: name)
                try disk.syncDirectory("")
            }
        }
    }

    /// Removes the folder, with whatever has not moved into place.
    public func discard() { Self.removeAll(stagingPath) }

    /// Removes a folder with all that it has. It follows no symbolic link.
    public static func removeAll(_ path: String) {
        guard unsafe unlink(path) != 0, errno == EISDIR else { return }
        for name in (try? FileDisk(directory: AT_FDCWD).list(path)) ?? [] {
            removeAll("\(path)/\(name)")
        }
        unsafe rmdir(path)
    }

    private func stagedPath(_ path: String) -> String { "\(Self.folder)/\(path)" }

    private func closeFile() throws(DiskFailure) {
        guard let open = file.take()?.open else { return }
        defer { disk.close(open) }
        try disk.sync(open)
    }

    private func mappingDiskFailure<Result>(
        _ calls: () throws(DiskFailure) -> Result
    ) throws(LoadFailure) -> Result {
        do throws(DiskFailure) { return try calls() } catch {
            throw LoadFailure(error, in: directory)
        }
    }
}

extension JournalWriter {
    /// Records are written in batches, to save system calls.
    private static var recordsPerWrite: Int { 4096 }

    /// Fills the open segment, which grows as needed.
    fileprivate mutating func writeAndSync(_ records: [[UInt8]], to disk: FileDisk)
        throws(DiskFailure)
    {
        for (index, bytes) in records.enumerated() {
            if let record = unsafe JournalRecord(encoded: bytes.bytes.unsafeBuffer) {
                unsafe append(record)
            }
            if index.isMultiple(of: Self.recordsPerWrite) { try writePending(to: disk) }
        }
        try writePending(to: disk)
        guard let sync = beginSync() else { return }
        try disk.sync(fileToSync(at: 0))
        didSync(sync)
        // Without it, later damage to these records would pass for a torn end.
        appendWatermark()
        try writePending(to: disk)
        try disk.sync(fileToSync(at: 0))
    }

    private mutating func writePending(to disk: FileDisk) throws(DiskFailure) {
        while true {
            if let write = pendingWrite() {
                try unsafe disk.write(write.file, at: write.offset, write.bytes)
                didWrite()
            } else if let growth = wantsGrowth {
                try disk.allocate(growth.file, bytes: growth.bytes)
                didGrow(growth)
            } else {
                return
            }
        }
    }
}
