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
private enum Layout {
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
private struct Sealer {
    /// The last checksum; nil before the header.
    private(set) var crc: UInt32?

    mutating func header(version: UInt32, totalBytes: Int) -> [UInt8] {
        var header = ByteMaker()
        header.put(Layout.magic)
        header.put(version)
        header.put(UInt64(totalBytes))
        return sealed(header.bytes)
    }

    mutating func block(_ kind: Layout.Kind, _ payload: [UInt8]) -> [UInt8] {
        var head = ByteMaker()
        head.put(kind.rawValue)
        head.put(UInt32(payload.count))
        return sealed(head.bytes + payload)
    }

    private mutating func sealed(_ bytes: [UInt8]) -> [UInt8] {
        let sum = checksum(crc ?? 0, of: bytes, bytes.count)
        crc = sum
        var seal = ByteMaker()
        seal.put(sum)
        return bytes + seal.bytes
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
    private var sealer = Sealer()
    public private(set) var isAtEnd = false

    /// Opens the files that count. No snapshot may end during this call.
    ///
    /// If a node runs in the directory, `ends` says up to where its journals are taken. They must
    /// be written up to there.
    public init(
        _ disk: any Disk, options: [UInt8], endingAt ends: [CommitPosition]? = nil,
        takesFile: (String) -> Bool = { _ in true }
    ) throws(JournalFailure) {
        self.disk = disk
        let recovery = try Recovery.open(disk, endingAt: ends)
        guard let (manifest, segments) = recovery.closed(try recovery.examine(disk)) else {
            throw .damage(Damage(FileNames.manifest, 0, "it is missing", remedy: "check the path"))
        }
        var kept = segments
        if let snapshot = recovery.snapshot {
            kept.insert((FileNames.snapshot, snapshot.bytes), at: 0)
        }
        for (path, bytes) in kept {
            let file = try asking { () throws(DiskFailure) in try disk.open(path, forWriting: false)
            }
            files.append(File(path: path, source: .disk(file), bytes: bytes))
        }
        let versions = try asking { () throws(DiskFailure) in try disk.list(FileNames.files) }
        for name in versions where FileNames.isVersion(name[...]) && takesFile(name) {
            let path = "\(FileNames.files)/\(name)"
            do throws(DiskFailure) {
                let file = try disk.open(path, forWriting: false)
                defer { disk.close(file) }
                files.append(File(path: path, source: .closed, bytes: try disk.size(file)))
            } catch {
                // A sweep that began earlier may still remove what no record names.
                if error.errno != 2 { throw .disk(error) }
            }
        }
        for (path, bytes) in [(FileNames.options, options), (FileNames.manifest, manifest.bytes)] {
            files.append(File(path: path, source: .memory(bytes), bytes: bytes.count))
        }
    }

    deinit {
        for file in files { if case .disk(let open) = file.source { disk.close(open) } }
    }

    /// The length of the whole backup.
    public private(set) lazy var bytes: Int = {
        let framing = Layout.headBytes + Layout.checksumBytes
        return files.reduce(Layout.headerBytes + framing) { sum, file in
            let blocks = 1 + (file.bytes + Layout.payloadBytesMax - 1) / Layout.payloadBytesMax
            return sum + blocks * framing + file.path.utf8.count + file.bytes
        }
    }()

    /// The header, or the next block. Call it until `isAtEnd`.
    public func next() throws(JournalFailure) -> [UInt8] {
        guard sealer.crc != nil else {
            return sealer.header(version: Layout.version, totalBytes: bytes)
        }
        if fileOffset == files[fileIndex].bytes {
            fileIndex += 1
            fileOffset = nil
        }
        guard fileIndex < files.count else {
            isAtEnd = true
            return sealer.block(.end, [])
        }
        let file = files[fileIndex]
        guard let offset = fileOffset else {
            fileOffset = 0
            return sealer.block(.name, Array(file.path.utf8))
        }
        let count = min(file.bytes - offset, Layout.payloadBytesMax)
        fileOffset = offset + count
        switch file.source {
        case .memory(let bytes):
            return sealer.block(.contents, Array(bytes[offset..<offset + count]))
        case .disk, .closed:
            let bytes = try asking { () throws(DiskFailure) in
                if case .disk(let open) = file.source {
                    return try disk.bytes(open, at: offset, count: count)
                }
                let open = try disk.open(file.path, forWriting: false)
                defer { disk.close(open) }
                return try disk.bytes(open, at: offset, count: count)
            }
            guard bytes.count == count else {
                throw .damage(Damage(file.path, offset + bytes.count, "the file ends too early"))
            }
            return sealer.block(.contents, bytes)
        }
    }

    /// For a backup of parts: the bytes that go before each part and after the last one, and the
    /// length of it all.
    public static func frames(around parts: [(label: [UInt8], bytes: Int)]) -> (
        [[UInt8]], totalBytes: Int
    ) {
        let framing = Layout.headBytes + Layout.checksumBytes
        let total = parts.reduce(Layout.headerBytes + framing) {
            $0 + framing + $1.label.count + $1.bytes
        }
        var sealer = Sealer()
        let header = sealer.header(version: Layout.versionWithParts, totalBytes: total)
        var frames = parts.map { sealer.block(.part, $0.label) }
        frames.append(sealer.block(.end, []))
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

    private enum Stage { case header, head, payload(Layout.Kind), end }

    private var stage = Stage.header
    private var crc: UInt32 = 0
    private var hasFile = false
    private var hasParts = false
    /// Within a part: the checksum before it, and where it ends.
    private var part: (outerCRC: UInt32, end: Int)?
    /// 0 once the end mark is read.
    public private(set) var wantedBytes = Layout.headerBytes
    public private(set) var offset = 0
    /// The length that the header announces.
    public private(set) var totalBytes = 0

    public init() {}

    /// Takes the next bytes. Fewer than `wantedBytes` mean that the input has ended.
    public mutating func take(_ bytes: [UInt8]) throws(Fault) -> Piece? {
        var taker = ByteTaker(bytes)
        let isCutInPart = part != nil && bytes.count < wantedBytes
        if case .header = stage, !isCutInPart, !taker.take(Layout.magic) {
            if part != nil { throw damage(at: offset) }
            throw Fault(offset: 0, what: "this is not a Needletail backup")
        }
        guard bytes.count >= wantedBytes else {
            throw Fault(offset: offset + bytes.count, what: "the backup is truncated")
        }
        defer { offset += bytes.count }
        switch stage {
        case .header:
            let version = taker.take(UInt32.self) ?? 0
            let length = Int(clamping: taker.take(UInt64.self) ?? 0)
            try checkSeal(bytes, blockAt: offset)
            guard version <= (part == nil ? Layout.versionWithParts : Layout.version) else {
                throw Fault(
                    offset: offset + 8, what: "a newer version made this backup: use that version")
            }
            if part == nil {
                totalBytes = length
                hasParts = version == Layout.versionWithParts
            }
            part?.end = offset &+ length
            stage = .head
            wantedBytes = Layout.headBytes
            return nil
        case .head:
            guard let kind = taker.take(UInt32.self).flatMap(Layout.Kind.init),
                let count = taker.take(UInt32.self), count <= Layout.payloadBytesMax,
                kind == .end || (kind == .part) == (hasParts && part == nil)
            else { throw damage(at: offset) }
            crc = checksum(crc, of: bytes, bytes.count)
            stage = .payload(kind)
            wantedBytes = Int(count) + Layout.checksumBytes
            return nil
        case .payload(let kind): return try takePayload(kind, bytes)
        case .end:
            if bytes.isEmpty { return nil }
            throw Fault(offset: offset, what: "there is extra data after the end of the backup")
        }
    }

    private mutating func takePayload(_ kind: Layout.Kind, _ bytes: [UInt8]) throws(Fault) -> Piece?
    {
        let start = offset - Layout.headBytes
        try checkSeal(bytes, blockAt: start)
        (stage, wantedBytes) = kind == .end ? (.end, 0) : (.head, Layout.headBytes)
        let payload = bytes.dropLast(Layout.checksumBytes)
        switch kind {
        case .name:
            let path = String(decoding: payload, as: UTF8.self)
            guard FileNames.belongsInBackup(path) else {
                throw Fault(offset: start, what: "the backup contains an unknown file")
            }
            hasFile = true
            return .file(path)
        case .contents:
            guard hasFile else { throw damage(at: start) }
            return .contents(payload)
        case .part:
            part = (crc, 0)
            crc = 0
            hasFile = false
            stage = .header
            wantedBytes = Layout.headerBytes
            return .part(label: Array(payload))
        case .end:
            guard offset + bytes.count == part?.end ?? totalBytes else { throw damage(at: start) }
            if let ended = part.take() {
                crc = ended.outerCRC
                stage = .head
                wantedBytes = Layout.headBytes
            }
            return nil
        }
    }

    private mutating func checkSeal(_ bytes: [UInt8], blockAt start: Int) throws(Fault) {
        crc = checksum(crc, of: bytes, bytes.count - Layout.checksumBytes)
        var seal = ByteTaker(bytes.suffix(Layout.checksumBytes))
        guard seal.take(UInt32.self) == crc else { throw damage(at: start) }
    }

    private func damage(at start: Int) -> Fault {
        Fault(offset: start, what: "the block that begins here is damaged")
    }
}
