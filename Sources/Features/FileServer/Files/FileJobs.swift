import Files
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// A copy of a record of the table `files`.
struct FileRecord: Sendable {
    var key: [UInt8]
    var entry: FileEntry
    var version: UInt64 = 0
    var stamp = Stamp(rawValue: 0)
    /// 0: never.
    var expiresAtMs: Int64 = 0

    init(key: [UInt8], _ entry: FileEntry) {
        self.key = key
        self.entry = entry
    }

    init?(_ record: RecordCopy) {
        guard let json = record.json, let entry = FileEntry(json: json.bytes) else { return nil }
        self.init(key: record.key, entry)
        version = record.version
        stamp = record.stamp
        expiresAtMs = record.expiresAtMs
    }

    /// Its ETag.
    var tag: [UInt8] {
        Array(capacity: 2 * EntityTag.bytesMax) {
            EntityTag.write(version: version, stamp: stamp, into: &$0)
        }
    }

    /// Whether a field such as If-Match names it; nil: the field is malformed.
    func matchesETag(_ field: [UInt8], allowsWeak: Bool) -> Bool? {
        EntityTag.matches(field.bytes, version: version, stamp: stamp, allowsWeak: allowsWeak)
    }
}

/// What is at a path, whoever asks.
struct PathInfo: Sendable {
    var file: FileRecord?
    /// A folder exists while it has a record, or anything is in it.
    var folderRecord: FileRecord?
    var hasContents = false
    var isBelowFile = false

    var isFolder: Bool { folderRecord != nil || hasContents }

    func merged(with other: PathInfo) -> PathInfo {
        PathInfo(
            file: file ?? other.file, folderRecord: folderRecord ?? other.folderRecord,
            hasContents: hasContents || other.hasContents,
            isBelowFile: isBelowFile || other.isBelowFile)
    }
}

/// Finds one shard's part of a `PathInfo`.
struct FileLookup: ShardJob {
    let table: TableNumber
    let path: FilePath
    private var walk: PrefixWalk

    init(_ table: TableNumber, _ path: FilePath) {
        self.table = table
        self.path = path
        walk = PrefixWalk(table, prefix: path.folderKey)
    }

    mutating func step(on shard: inout Shard) -> JobStep<PathInfo> {
        var info = PathInfo()
        let folderKey = path.folderKey
        let records = walk.copyRecords(in: &shard.store, steps: 16, withValues: false)
        info.hasContents = records.contains { $0.key.count > folderKey.count }
        guard info.hasContents || walk.isAtEnd else { return .more }
        var isSafe = true
        func find(_ key: ArraySlice<UInt8>) -> FileRecord? {
            guard let found = shard.store.copyRecord(at: Array(key), in: table) else { return nil }
            if !found.isSafe { isSafe = false }
            return FileRecord(found.record)
        }
        guard !path.isRoot else { return .done(info) }
        info.file = find(path.bytes[...])
        info.folderRecord = find(folderKey[...])
        info.isBelowFile = path.bytes.indices.contains {
            path.bytes[$0] == FilePath.slash && find(path.bytes[..<$0]) != nil
        }
        // No reply reveals a write before it is safe.
        guard !isSafe, shard.store.diskProblem == nil else {
            return .done(info)
        }
        walk = PrefixWalk(table, prefix: folderKey)
        return .waits
    }
}

/// Finds the next records in a folder that one shard has, and that a client may read.
struct FolderScan: ShardJob {
    struct Found: Sendable {
        var records: [FileRecord] = []
        /// The last key that was examined; nil: the shard has no more.
        var end: [UInt8]?
    }

    private static let stepsMax = 128

    let table: TableNumber
    let caller: Caller
    let prefix: [UInt8]
    /// Without it, each folder is found once and its contents are skipped.
    let isDeep: Bool
    let after: [UInt8]

    func step(on shard: inout Shard) -> JobStep<Found> {
        var found = Found(end: after)
        for _ in 0..<Self.stepsMax {
            guard var last = found.end else { break }
            // No key has the byte 0xFF, so this is behind all that the folder contains.
            if !isDeep, last.count > prefix.count, last.last == FilePath.slash { last.append(0xFF) }
            var walk = PrefixWalk(table, prefix: prefix, after: last)
            let record = walk.copyRecords(in: &shard.store, steps: 1).first
            found.end = walk.after == last ? nil : walk.after
            guard let record, let key = found.end else { continue }
            guard !isDeep, let slash = key[prefix.count...].firstIndex(of: FilePath.slash) else {
                if isDeep || key != prefix, shard.store.mayRead(record, in: table, as: caller),
                    let copy = FileRecord(record)
                {
                    found.records.append(copy)
                }
                continue
            }
            let folderKey = Array(key[...slash])
            found.end = folderKey
            guard
                shard.store.hasAccess(
                    .read, to: folderKey.bytes, isPrefix: true, in: table, as: caller)
            else {
                continue
            }
            let bare = FileRecord(
                key: folderKey, FileEntry(folder: Array(key[prefix.count..<slash])))
            found.records.append(key == folderKey ? FileRecord(record) ?? bare : bare)
        }
        return .done(found)
    }

    /// The records up to the key that every shard has reached, in order.
    static func merge(_ parts: [Found]) -> Found {
        let end = parts.compactMap(\.end).min { $0.lexicographicallyPrecedes($1) }
        var merged = Found(end: end)
        let records = parts.flatMap(\.records).filter {
            end?.lexicographicallyPrecedes($0.key) != true
        }
        for record in records.sorted(by: { $0.key.lexicographicallyPrecedes($1.key) }) {
            if merged.records.last?.key != record.key {
                merged.records.append(record)
            } else if record.version > 0 {
                merged.records[merged.records.count - 1] = record
            }
        }
        return merged
    }
}
