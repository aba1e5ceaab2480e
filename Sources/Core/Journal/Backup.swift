public import Keyspace

/// A backup: the files of a directory as one stream. `docs/internals/formats.md` describes it.
///
/// ```
/// header  "ntl-bak\n", u32 version, u64 bytes of the whole backup, u32 CRC-32C of these
/// block   u32 kind, u32 bytes of the payload, the payload, u32 CRC-32C of these
/// ```
///
/// Each checksum begins with the one before it, so a block that is missing or misplaced is noticed.
///
/// A cluster whose nodes each hold some groups makes a backup of parts. It has only blocks of the kinds
/// `part` and `end`, and after each `part` comes the whole backup of one node.
private enum BackupFormat {
    enum Kind: UInt32 { case name = 1, contents, end, part }

    static let magic: StaticString = "ntl-bak\n"
    static let version: UInt32 = 1
    static let versionWithParts: UInt32 = 2
    static let headerBytes = 24
    static let headBytes = 8
    static let checksumBytes = 4
    /// Writer and reader hold one block at a time, so this bounds their memory.
    static let payloadBytesMax = 256 << 10
}

/// Makes the header and the blocks of one backup.
private struct BackupFramer {
    /// The last checksum; nil before the header.
    private(set) var crc: UInt32?

    mutating func makeHeader(version: UInt32, totalBytes: Int) -> [UInt8] {
        var header = ByteBuilder()
        header.put(BackupFormat.magic)
        header.put(version)
        header.put(UInt64(totalBytes))
        return appendingChecksum(to: header.bytes)
    }

    mutating func makeBlock(_ kind: BackupFormat.Kind, _ payload: [UInt8]) -> [UInt8] {
        var head = ByteBuilder()
        head.put(kind.rawValue)
        head.put(UInt32(payload.count))
        return appendingChecksum(to: head.bytes + payload)
    }

    private mutating func appendingChecksum(to bytes: [UInt8]) -> [UInt8] {
        let sum = checksum(crc ?? 0, of: bytes, count: bytes.count)
        crc = sum
        var trailer = ByteBuilder()
        trailer.put(sum)
        return bytes + trailer.bytes
    }
}

/// Makes a backup, block by block. It keeps the files open, so a later snapshot may replace them.
public final class BackupWriter {
    private struct File {
        /// A user's file is `closed`: there may be more of them than descriptors.
        enum Source { case disk(DiskFile), closed, memory([UInt8]) }

        let path: String
        let source: Source
        let bytes: Int
    }

    private let disk: any Disk
    private var files: [File] = []
    private var fileIndex = 0
    /// How much of the current file is written; nil before its name.
    private var fileOffset: Int?
    private var framer = BackupFramer()
    public private(set) var isAtEnd = false

    /// Opens the snapshot and the journals that count. No snapshot may end during this call.
    ///
    /// If a node runs in the directory, `ends` says up to where its journals are taken. They must
    /// be written up to there.
    public init(
        _ disk: any Disk, options: [UInt8], endingAt ends: [CommitPosition]? = nil
    ) throws(JournalFailure) {
        self.disk = disk
        let recovery = try Recovery.open(disk, endingAt: ends)
        guard
            let (manifest, segments) = recovery.planDirectoryCopy(
                try recovery.scanAndValidateJournals(disk))
        else {
            throw .damage(
                Damage(FileNames.manifest, at: 0, "it is missing", remedy: "check the path"))
        }
        var kept = segments
        if let snapshot = recovery.snapshot {
            kept.insert((FileNames.snapshot, snapshot.bytes), at: 0)
        }
        for (path, bytes) in kept {
            let file = try wrappingDiskFailure { () throws(DiskFailure) in
                try disk.open(path, forWriting: false)
            }
            files.append(File(path: path, source: .disk(file), bytes: bytes))
        }
        for (path, bytes) in [(FileNames.options, options), (FileNames.manifest, manifest.bytes)] {
            files.append(File(path: path, source: .memory(bytes), bytes: bytes.count))
        }
    }

    deinit {
        for file in files { if case .disk(let open) = file.source { disk.close(open) } }
    }

    /// Adds the users' files that are on the disk now. Call it once, before the first block. In a
    /// cluster their bytes arrive later than their records, so this is a step of its own.
    public func addUserFiles(where isIncluded: (String) -> Bool = { _ in true })
        throws(JournalFailure)
    {
        let versions = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.list(FileNames.files)
        }
        var found: [File] = []
        for name in versions where FileNames.isFileVersionName(name[...]) && isIncluded(name) {
            let path = "\(FileNames.files)/\(name)"
            do throws(DiskFailure) {
                let file = try disk.open(path, forWriting: false)
                defer { disk.close(file) }
                found.append(File(path: path, source: .closed, bytes: try disk.size(file)))
            } catch {
                // A sweep that began earlier may still remove what no record names.
                if error.errno != 2 { throw .disk(error) }
            }
        }
        let options = files.firstIndex { $0.path == FileNames.options }
        files.insert(contentsOf: found, at: options ?? files.count)
    }

    /// The length of the whole backup.
    public private(set) lazy var bytes: Int = {
        let framing = BackupFormat.headBytes + BackupFormat.checksumBytes
        return files.reduce(BackupFormat.headerBytes + framing) { sum, file in
            let blocks =
                1 + (file.bytes + BackupFormat.payloadBytesMax - 1) / BackupFormat.payloadBytesMax
            return sum + blocks * framing + file.path.utf8.count + file.bytes
        }
    }()

    /// The header, or the next block. Call it until `isAtEnd`.
    public func nextBlock() throws(JournalFailure) -> [UInt8] {
        guard framer.crc != nil else {
            return framer.makeHeader(version: BackupFormat.version, totalBytes: bytes)
        }
        if fileOffset == files[fileIndex].bytes {
            fileIndex += 1
            fileOffset = nil
        }
        guard fileIndex < files.count else {
            isAtEnd = true
            return framer.makeBlock(.end, [])
        }
        let file = files[fileIndex]
        guard let offset = fileOffset else {
            fileOffset = 0
            return framer.makeBlock(.name, Array(file.path.utf8))
        }
        let count = min(file.bytes - offset, BackupFormat.payloadBytesMax)
        fileOffset = offset + count
        switch file.source {
        case .memory(let bytes):
            return framer.makeBlock(.contents, Array(bytes[offset..<offset + count]))
        case .disk, .closed:
            let bytes = try wrappingDiskFailure { () throws(DiskFailure) in
                if case .disk(let open) = file.source {
                    return try disk.bytes(open, at: offset, count: count)
                }
                let open = try disk.open(file.path, forWriting: false)
                defer { disk.close(open) }
                return try disk.bytes(open, at: offset, count: count)
            }
            guard bytes.count == count else {
                throw .damage(
                    Damage(file.path, at: offset + bytes.count, "the file ends too early"))
            }
            return framer.makeBlock(.contents, bytes)
        }
    }

    /// For a backup of parts: the bytes that go before each part and after the last one, and the
    /// length of it all.
    public static func framing(around parts: [(label: [UInt8], bytes: Int)]) -> (
        [[UInt8]], totalBytes: Int
    ) {
        let framing = BackupFormat.headBytes + BackupFormat.checksumBytes
        let total = parts.reduce(BackupFormat.headerBytes + framing) {
            $0 + framing + $1.label.count + $1.bytes
        }
        var framer = BackupFramer()
        let header = framer.makeHeader(version: BackupFormat.versionWithParts, totalBytes: total)
        var frames = parts.map { framer.makeBlock(.part, $0.label) }
        frames.append(framer.makeBlock(.end, []))
        frames[0] = header + frames[0]
        return (frames, total)
    }
}

/// Checks a backup and takes it apart. The caller passes `wantedBytes` bytes at a time.
public struct BackupReader {
    public enum Piece {
        /// A file begins. Its path is one of `FileNames`, so it cannot leave a directory.
        case file(String)
        case contents(ArraySlice<UInt8>)
        /// The files of another node begin. The label says which of their records count.
        case part(label: [UInt8])
    }

    /// Why a backup is refused, and where.
    public struct Fault: Error, CustomStringConvertible {
        public let offset: Int
        public let what: String

        public var description: String { "at byte \(offset): \(what)" }
    }

    private enum Stage { case header, head, payload(BackupFormat.Kind), end }

    private var stage = Stage.header
    private var crc: UInt32 = 0
    private var hasFile = false
    private var hasParts = false
    /// Within a part: the checksum before it, and where it ends.
    private var part: (outerCRC: UInt32, end: Int)?
    /// 0 once the end mark is read.
    public private(set) var wantedBytes = BackupFormat.headerBytes
    public private(set) var offset = 0
    /// The length that the header announces.
    public private(set) var totalBytes = 0

    public init() {}

    /// Consumes the next bytes. Fewer than `wantedBytes` mean that the input has ended.
    public mutating func parseNext(_ bytes: [UInt8]) throws(Fault) -> Piece? {
        var parser = ByteParser(bytes)
        let isCutInPart = part != nil && bytes.count < wantedBytes
        if case .header = stage, !isCutInPart, !parser.readMagic(BackupFormat.magic) {
            if part != nil { throw damagedBlockFault(at: offset) }
            throw Fault(offset: 0, what: "this is not a Needletail backup")
        }
        guard bytes.count >= wantedBytes else {
            throw Fault(offset: offset + bytes.count, what: "the backup is truncated")
        }
        defer { offset += bytes.count }
        switch stage {
        case .header:
            let version = parser.read(UInt32.self) ?? 0
            let length = Int(clamping: parser.read(UInt64.self) ?? 0)
            try verifyChecksum(bytes, blockAt: offset)
            guard version <= (part == nil ? BackupFormat.versionWithParts : BackupFormat.version)
            else {
                throw Fault(
                    offset: offset + 8, what: "a newer version made this backup: use that version")
            }
            if part == nil {
                totalBytes = length
                hasParts = version == BackupFormat.versionWithParts
            }
            part?.end = offset &+ length
            stage = .head
            wantedBytes = BackupFormat.headBytes
            return nil
        case .head:
            guard let kind = parser.read(UInt32.self).flatMap(BackupFormat.Kind.init),
                let count = parser.read(UInt32.self), count <= BackupFormat.payloadBytesMax,
                kind == .end || (kind == .part) == (hasParts && part == nil)
            else { throw damagedBlockFault(at: offset) }
            crc = checksum(crc, of: bytes, count: bytes.count)
            stage = .payload(kind)
            wantedBytes = Int(count) + BackupFormat.checksumBytes
            return nil
        case .payload(let kind): return try consumePayload(kind, bytes)
        case .end:
            if bytes.isEmpty { return nil }
            throw Fault(offset: offset, what: "there is extra data after the end of the backup")
        }
    }

    private mutating func consumePayload(_ kind: BackupFormat.Kind, _ bytes: [UInt8]) throws(Fault)
        -> Piece?
    {
        let start = offset - BackupFormat.headBytes
        try verifyChecksum(bytes, blockAt: start)
        (stage, wantedBytes) = kind == .end ? (.end, 0) : (.head, BackupFormat.headBytes)
        let payload = bytes.dropLast(BackupFormat.checksumBytes)
        switch kind {
        case .name:
            let path = String(decoding: payload, as: UTF8.self)
            guard FileNames.belongsInBackup(path) else {
                throw Fault(offset: start, what: "the backup contains an unknown file")
            }
            hasFile = true
            return .file(path)
        case .contents:
            guard hasFile else { throw damagedBlockFault(at: start) }
            return .contents(payload)
        case .part:
            part = (crc, 0)
            crc = 0
            hasFile = false
            stage = .header
            wantedBytes = BackupFormat.headerBytes
            return .part(label: Array(payload))
        case .end:
            guard offset + bytes.count == part?.end ?? totalBytes else {
                throw damagedBlockFault(at: start)
            }
            if let ended = part.take() {
                crc = ended.outerCRC
                stage = .head
                wantedBytes = BackupFormat.headBytes
            }
            return nil
        }
    }

    private mutating func verifyChecksum(_ bytes: [UInt8], blockAt start: Int) throws(Fault) {
        crc = checksum(crc, of: bytes, count: bytes.count - BackupFormat.checksumBytes)
        var trailer = ByteParser(bytes.suffix(BackupFormat.checksumBytes))
        guard trailer.read(UInt32.self) == crc else { throw damagedBlockFault(at: start) }
    }

    private func damagedBlockFault(at start: Int) -> Fault {
        Fault(offset: start, what: "the block that begins here is damaged")
    }
}
