public import Journal
public import Keyspace
import Safety

/// Copies a log for a dump, part by part: its head, its groups, and the entries that it had then.
///
/// A part is a kind, a label and bytes of the store. It costs the shard only a copy, and
/// `RDBStream.addPart` does the slow rest.
struct StreamExport {
    enum Part: UInt8 {
        /// A group is labelled with its name, and an entry with its id.
        case head, group, fields, data
        /// The log is complete; it was deleted meanwhile; a page of it is not on this node.
        case end, dropped, broken
    }

    /// Returns whether the receiver has capacity for more.
    typealias PartHandler = (Part, _ label: [UInt8], RawSpan) -> Bool

    let key: [UInt8]
    let created: Stamp
    private let lastID: LogID
    private var copiedID = LogID.zero

    /// Passes on the head and the groups.
    init(_ record: Record, in keyspace: inout Keyspace, _ handler: PartHandler) {
        key = unsafe Array(record.key)
        created = unsafe record.created
        lastID = unsafe Log(record).lastID
        _ = unsafe handler(.head, [], record.usedValue.bytes)
        // The formatter would join `unsafe` to the pattern.
        // swift-format-ignore
        for unsafe (name, group) in unsafe keyspace.consumerGroupRecords(of: Log(record)) {
            _ = unsafe handler(.group, name, group.usedValue.bytes)
        }
    }

    /// Passes on the next entries. Returns the last part, or nil if there are more.
    mutating func copyEntries(of log: Log, in keyspace: inout Keyspace, _ handler: PartHandler)
        -> Part?
    {
        var cursor = unsafe keyspace.seek(log, to: .through(copiedID))
        while let entry = unsafe keyspace.nextEntry(&cursor), entry.id <= lastID {
            copiedID = entry.id
            let part: Part = entry.kind == .fields ? .fields : .data
            guard unsafe handler(part, entry.id.packed, entry.bytes.bytes) else { return nil }
        }
        return cursor.state == .ready ? .end : .broken
    }
}

extension RDBStream {
    /// A whole log, in one step. nil: a page of it is not on this node.
    public init?(_ record: Record, in keyspace: inout Keyspace) {
        var stream = RDBStream()
        func addPart(_ part: StreamExport.Part, label: [UInt8], bytes: RawSpan) -> Bool {
            stream.addPart(part, label: label, bytes: bytes)
            return true
        }
        var export = unsafe StreamExport(record, in: &keyspace, addPart)
        guard unsafe export.copyEntries(of: Log(record), in: &keyspace, addPart) == .end else {
            return nil
        }
        self = stream
    }

    mutating func addPart(_ part: StreamExport.Part, label: [UInt8], bytes: RawSpan) {
        switch part {
        case .head:
            let log = unsafe Log(bytes.unsafeBuffer)
            lastID = unsafe log.lastID
            deletedIDMax = unsafe log.deletedIDMax
            entriesAdded = unsafe Int64(clamping: log.addedCount)
        case .group:
            unsafe groups.append(Group(label, ConsumerGroup(unsafe Members(bytes.unsafeBuffer))))
        case .fields:
            var fields = EntryFields(bytes)
            appendEntry(
                LogID(packed: label[...]), (0..<fields.count).map { _ in Array(fields.next()) })
        case .data:
            let name = Array(EntryFields.dataName.description.utf8)
            appendEntry(LogID(packed: label[...]), [name, Array(bytes)])
        case .end, .dropped, .broken: break
        }
    }
}

extension RDBStream.Group {
    @unsafe fileprivate init(_ name: [UInt8], _ group: ConsumerGroup) {
        unsafe self.init(
            name: name, lastID: group.position.lastID, entriesRead: group.position.entriesRead)
        for one in unsafe group.consumers {
            var consumer = RDBStream.Consumer(
                name: one.name, seenMs: one.seenMs, activeMs: one.activeMs)
            unsafe group.forEachPending(group.pendingRanks(of: one.name)) {
                consumer.pending.append(
                    .init(id: $0.id, deliveredMs: $0.deliveredMs, deliveries: $0.deliveries))
                return true
            }
            consumers.append(consumer)
        }
    }
}
