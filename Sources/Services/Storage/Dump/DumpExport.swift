import Glibc
public import Journal
public import Keyspace
public import Machine
public import Options
import Safety
import Wire

/// Writes records to an RDB file that redis-server can load.
///
/// A JSON string is written as its characters, other JSON as its text, bytes as bytes, and a list,
/// a collection or a stream as such. A client of the Redis protocol sees the same. The file can contain only tables that
/// are Redis databases.
public final class DumpExport {
    private var writer: RDBWriter
    private let fd: Int32
    private let temporaryPath: String
    private let path: String
    /// The database of the next record.
    public private(set) var database: UInt64?
    public private(set) var written = 0
    /// The streams whose parts are arriving, by database and key: at most one for each shard.
    private var streams: [UInt64?: [[UInt8]: RDBStream]] = [:]

    private static let bufferBytes = 256 << 10

    /// Begins a temporary file next to `path`.
    public init(_ path: String, _ dialect: RDBDialect, libraries: [[UInt8]]) throws(SystemError) {
        self.path = path
        temporaryPath = path + ".new"
        fd = unsafe open(temporaryPath, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0o600)
        writer = RDBWriter(at: Int64(Clock.wallMs()) / 1000, dialect: dialect)
        for text in libraries { writer.writeLibrary(text) }
        guard fd >= 0 else {
            throw SystemError(
                "open \(temporaryPath)", errno, hint: "give a path that can be written")
        }
    }

    deinit { if fd >= 0 { close(fd) } }

    /// Selects the database of the records that follow. `records` tells a reader how many to
    /// expect.
    public func selectDatabase(_ database: UInt64, records: Int) {
        self.database = database
        writer.selectDatabase(database, records: records, expiring: 0)
    }

    func add(_ row: DumpRow) throws(SystemError) {
        let key = Array(row.key)
        let expiresAtMs = row.expiresAtMs == 0 ? nil : row.expiresAtMs
        switch row.kind {
        case .list:
            let list = unsafe ListEncoding(row.value.unsafeBuffer)
            var offset = 0
            writer.beginList()
            while offset < list.used {
                let (element, next) = unsafe list.element(at: offset)
                unsafe writer.appendListElement(Array(element))
                offset = next
            }
            writer.endList(key, expiresAtMs: expiresAtMs)
        case .hash, .set, .sortedSet:
            let members = unsafe Members(row.value.unsafeBuffer)
            let kind: RDBWriter.Collection =
                switch row.kind {
                case .hash: .hash
                case .set: .set
                default: .sortedSet
                }
            unsafe writer.beginCollection(
                kind, key: key, count: members.count, expiresAtMs: expiresAtMs,
                earliestExpiryMs: members.earliestExpiryMs)
            unsafe members.forEach(0..<members.count) { member in
                if row.kind == .hash {
                    return writer.writeField(
                        Array(member.name), value: Array(member.value), expiryMs: member.expiresAtMs
                    )
                }
                writer.writeMember(Array(member.name))
                if row.kind == .sortedSet { writer.writeScore(member.score) }
            }
        case .log: return try addStreamPart(row.value, key: key, expiresAtMs: expiresAtMs)
        case .json:
            writer.writeStringEntry(
                key, value: Self.redisString(fromJSON: row.value), expiresAtMs: expiresAtMs)
        case .bytes: writer.writeStringEntry(key, value: Array(row.value), expiresAtMs: expiresAtMs)
        }
        written += 1
        if writer.count >= Self.bufferBytes { try flushBuffer() }
    }

    /// Adds a record of any kind, in one step.
    public func add(_ record: Record, in keyspace: inout Keyspace) throws(SystemError) {
        guard unsafe record.kind == .log else {
            return try unsafe add(
                DumpRow(
                    key: record.key.bytes, kind: record.kind, value: record.value.bytes,
                    expiresAtMs: record.expiresAt))
        }
        guard let stream = unsafe RDBStream(record, in: &keyspace) else { throw incomplete }
        try unsafe add(
            stream, key: unsafe Array(record.key),
            expiresAtMs: record.expiresAt == 0 ? nil : record.expiresAt)
    }

    /// The file needs a stream in one piece, so its parts are gathered.
    private func addStreamPart(_ value: RawSpan, key: [UInt8], expiresAtMs: Int64?)
        throws(SystemError)
    {
        let (part, label, bytesAt) = DumpRows.parseStreamPart(value)
        switch part {
        case .broken: throw incomplete
        case .end, .dropped:
            let stream = streams[database]?.removeValue(forKey: key)
            if let stream, part == .end { try add(stream, key: key, expiresAtMs: expiresAtMs) }
        default:
            streams[database, default: [:]][key, default: RDBStream()].addPart(
                part, label: label, bytes: value.extracting(droppingFirst: bytesAt))
        }
    }

    private func add(_ stream: RDBStream, key: [UInt8], expiresAtMs: Int64?) throws(SystemError) {
        writer.write(
            RDBEntry(database: 0, key: key, value: .stream(stream), expiresAtMs: expiresAtMs))
        written += 1
        if writer.count >= Self.bufferBytes { try flushBuffer() }
    }

    private var incomplete: SystemError {
        SystemError("read a stream", ENODATA, hint: "save again once this node has caught up")
    }

    /// Converts a record's value to its Redis form. nil: a page of a log is not on this node.
    static func value(of record: Record, in keyspace: inout Keyspace) -> RDBValue? {
        switch unsafe record.kind {
        case .json: return .string(unsafe redisString(fromJSON: record.value.bytes))
        case .bytes: return .string(unsafe Array(record.value))
        case .log: return unsafe RDBStream(record, in: &keyspace).map { .stream($0) }
        case .list:
            let list = unsafe ListEncoding(record.value)
            var elements: [[UInt8]] = []
            var offset = 0
            while offset < list.used {
                let (element, next) = unsafe list.element(at: offset)
                unsafe elements.append(Array(element))
                offset = next
            }
            return .list(elements)
        case .hash, .set, .sortedSet:
            let members = unsafe Members(record.value)
            let all = 0..<members.count
            if unsafe record.kind == .sortedSet {
                var scored: [RDBScored] = []
                unsafe members.forEach(all) { scored.append(RDBScored(Array($0.name), $0.score)) }
                return .sortedSet(scored)
            }
            var parts: [[UInt8]] = []
            var endsMs: [Int64] = []
            unsafe members.forEach(all) { member in
                if unsafe members.hasExpiries { endsMs.append(member.expiresAtMs) }
                parts.append(Array(member.name))
                if unsafe record.kind == .hash { parts.append(Array(member.value)) }
            }
            return unsafe record.kind == .hash ? .hash(parts, expiriesMs: endsMs) : .set(parts)
        }
    }

    /// Completes and syncs the file, which then replaces the previous dump.
    public func finish() throws(SystemError) {
        writer.finish()
        try flushBuffer()
        guard fsync(fd) == 0 else { throw SystemError("sync \(temporaryPath)", errno) }
        guard unsafe rename(temporaryPath, path) == 0 else {
            throw SystemError("rename \(temporaryPath)", errno)
        }
        try FileBytes.syncFolder(of: path)
    }

    /// Deletes the temporary file. The previous dump stays.
    func abandon() { _ = unsafe unlink(temporaryPath) }

    private func flushBuffer() throws(SystemError) {
        guard FileBytes.write(writer.takeOutput(), to: fd) else {
            throw SystemError("write \(temporaryPath)", errno, hint: "free space on the disk")
        }
    }

    private static func redisString(fromJSON json: RawSpan) -> [UInt8] {
        guard json.first == UInt8(ascii: "\"") else { return Array(json) }
        return JSONString.decoded(json) ?? []
    }
}

extension Store {
    /// nil: a page of a log is not on this node.
    public mutating func redisValue(of record: Record) -> RDBValue? {
        unsafe DumpExport.value(of: record, in: &keyspace)
    }
}

extension Configuration {
    public var dumpDialect: RDBDialect { dumpReader == .valkey ? .valkey : .redis }
}
