public import Journal
public import Keyspace
import Safety

/// The consumer groups of a log are its side records.
extension Keyspace {
    /// The names and records of a log's groups, in the order of the names.
    mutating func consumerGroupRecords(of log: Log) -> [(name: [UInt8], record: Record)] {
        guard let directory = unsafe sideRecord(named: ConsumerGroup.directoryName, of: log) else {
            return unsafe []
        }
        let members = unsafe Members(directory.value)
        var names: [[UInt8]] = []
        unsafe members.forEach(0..<members.count) { names.append(Array($0.name)) }
        return unsafe names.compactMap { name in
            unsafe sideRecord(named: ConsumerGroup.sideRecordName(for: name), of: log).map {
                unsafe (name, $0)
            }
        }
    }

    public func sideRecord(named name: [UInt8], of log: Log) -> Record? {
        unsafe sideRecord(name.bytes, of: log)
    }
}

extension GroupEdits {
    /// Lends `body` the command that applies the edits. Its key is still to be set.
    func withCommand<Result>(_ key: Key, _ body: (Command) -> Result) -> Result {
        unsafe bytes.withUnsafeBytes { edits in
            var command = unsafe Command(.splice, key, writableOwners: .all)
            unsafe command.value.kind = .sortedSet
            unsafe command.splice.inserted = edits
            return body(command)
        }
    }
}

extension Store {
    public mutating func consumerGroups(of log: Log) -> [(name: [UInt8], group: ConsumerGroup)] {
        // A reply that reveals them waits for the disk.
        if commitPoint.waitsForDisk { commitPoint.reveal(upTo: keyspace.position) }
        return unsafe keyspace.consumerGroupRecords(of: log).map {
            unsafe ($0.name, ConsumerGroup(Members($0.record.value)))
        }
    }

    /// Edits a side record of the log at `key`. Without edits it is deleted.
    public mutating func changeConsumerGroup(_ side: [UInt8], of key: Key, edits: GroupEdits?)
        -> Reply
    {
        guard let edits else {
            return unsafe changeSideRecord(side.bytes, of: key, with: Command(.delete, key))
        }
        return unsafe edits.withCommand(key) {
            unsafe changeSideRecord(side.bytes, of: key, with: $0)
        }
    }

    /// Why `restoreStream` might fail: by the table's rules, or for lack of quota, memory or
    /// journal space. The estimate is generous.
    @unsafe public mutating func refusal(
        ofRestoring stream: RDBStream, write: LogWrite, by caller: Caller
    )
        -> Reply.Status?
    {
        if let status = unsafe refusalOfNewLog(in: write.key.table) { return status }
        var bytes = stream.sides.reduce(2048) { $0 + 1024 + 4 * $1.edits.bytes.count }
        unsafe stream.forEachWrite(write) { _, entries in
            for entry in entries { bytes += unsafe entry.bytes.count + 48 }
            return true
        }
        bytes += min(bytes, 32 << 10)
        guard fitsQuota(keys: 0, bytes: bytes, caller: caller) else { return .overQuota }
        let kept = keyspace.bytesWithheld(from: keyspace.writer)
        guard keyspace.canEvict || mayGrow(by: bytes + kept) else { return .outOfMemory }
        let changes = 8 + stream.groups.count + bytes >> 12
        return hasJournalCapacity(changes: changes, valueBytes: bytes) ? nil : .unwritable
    }

    /// Creates the log of `write` from a dump. If that fails, a part of it may be there.
    @unsafe public mutating func restoreStream(_ stream: RDBStream, write: LogWrite)
        -> LogReply.Status
    {
        var status = LogReply.Status.done
        unsafe stream.forEachWrite(write) { write, entries in
            status = unsafe writeLog(write, entries).status
            return status == .done
        }
        for (side, edits) in stream.sides where status == .done {
            let result = unsafe changeConsumerGroup(side, of: write.key, edits: edits).status
            if result != .created { status = .refused(result) }
        }
        return status
    }
}
