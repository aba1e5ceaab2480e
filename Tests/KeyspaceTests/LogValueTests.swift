import Safety
import Testing

@testable import Keyspace

/// An entry as a test remembers it.
private struct Kept: Equatable {
    var offset: LogOffset
    var id: LogID
    var bytes: [UInt8]
}

/// A keyspace with logs, written as the store writes them. A `replica` gets each change as the
/// journal has it.
private final class Logs {
    let shard: Shard
    var replica: Shard?
    private var plan = LogPlan()

    init(origin: UInt8 = 0) throws { shard = try Shard({ $0.origin = origin }) }

    func log(_ name: String = "log") -> Log { Log(shard.run(.get, Array(name.utf8)).record!) }

    @discardableResult
    func write(
        _ values: [[UInt8]] = [], to name: String = "log", id: UnwrittenLogEntry.ID = .automatic,
        entries entryChange: EntryChange = .none, _ change: (inout LogWrite) -> Void = { _ in }
    ) -> LogReply {
        Array(name.utf8).withUnsafeBytes { key in
            Array(values.joined()).withUnsafeBytes { all in
                var write = LogWrite(
                    Key(0, key, hasher: shard.space.hasher), by: Principal(rawValue: 2))
                change(&write)
                var offset = 0
                let entries = values.map { value in
                    offset += value.count
                    return UnwrittenLogEntry(
                        .init(rebasing: all[offset - value.count..<offset]), id: id)
                }
                let reply = entries.withUnsafeBufferPointer {
                    shard.space.planLogWrite(
                        write, entries: $0, change: entryChange, into: &plan, at: shard.now
                    ) {
                        Slot.forKey(key.bytes)
                    }
                }
                guard reply.status == .done, let head = plan.head else { return reply }
                offset = 0
                for _ in 0..<plan.pageCount {
                    run(plan.nextPageCommand(at: &offset, hasher: shard.space.hasher))
                }
                run(head)
                while let parts = log(name).parts,
                    let part = shard.space.oldestObsoletePart(
                        of: parts, before: log(name).firstPage)
                {
                    delete(part)
                }
                return reply
            }
        }
    }

    func delete(_ part: Record) {
        Array(part.key).withUnsafeBytes {
            run(
                Command(
                    .delete, Key(LogParts.table, $0, hasher: shard.space.hasher),
                    writableOwners: .all))
        }
    }

    private func run(_ command: Command) {
        let reply = shard.space.execute(command, at: shard.now)
        #expect([.created, .updated, .deleted].contains(reply.status))
        guard let replica, let record = reply.record else { return }
        var incoming = Self.incoming(record, replica)
        if reply.status == .deleted {
            // A single node leaves no tombstone of a page, so only the change has the stamp.
            incoming.stamp = shard.space.change(at: 0).stamp
            incoming.isTombstone = true
        }
        let spliced = shard.space.spliced
        let applied =
            spliced.position == reply.position
            ? replica.space.apply(
                incoming, splicing: spliced.splice, on: spliced.base,
                at: shard.now)
            : replica.space.apply(incoming, at: shard.now, isJournaled: false)
        #expect(applied == .applied)
    }

    private static func incoming(_ record: Record, _ shard: Shard) -> IncomingRecord {
        IncomingRecord(
            Key(record.table, record.key, hasher: shard.space.hasher),
            Value(record.kind, record.usedValue), version: record.version, stamp: record.stamp,
            created: record.created, owner: record.owner, expiresAt: record.expiresAt,
            isTombstone: record.isTombstone)
    }

    /// Merges the records of another node.
    func merge(_ other: Logs, where isSent: (Record) -> Bool = { _ in true }) {
        var cursor: UInt64 = 0
        var all: [Record] = []
        while other.shard.space.scanRecords(&cursor, { all.append($0) }) {}
        for record in all where isSent(record) {
            _ = shard.space.mergeRemote(Self.incoming(record, shard), at: shard.now)
        }
    }

    /// Replaces the head as a restore does.
    func markRestored() {
        let record = shard.run(.get, Array("log".utf8)).record!
        shard.space.restoredLog(of: record, placeholderStatus: 2).head.withUnsafeBytes { head in
            Array("log".utf8).withUnsafeBytes {
                let key = Key(0, $0, hasher: shard.space.hasher)
                run(Command(.put, key, writableOwners: .all, value: Value(.log, head)))
            }
        }
    }

    func read(
        _ position: LogSeekTarget = .start, of name: String = "log", count: Int = .max,
        backwards: Bool = false
    ) -> (entries: [Kept], state: LogCursor.State) {
        var cursor = shard.space.seek(log(name), to: position)
        var found: [Kept] = []
        while found.count < count,
            let entry = backwards
                ? shard.space.previousEntry(&cursor) : shard.space.nextEntry(&cursor)
        {
            let bytes = Array(entry.bytes.assumingMemoryBound(to: UInt8.self))
            found.append(Kept(offset: entry.offset, id: entry.id, bytes: bytes))
        }
        return (found, cursor.state)
    }

    func page(before offset: LogOffset = .max, limit: Int, bytesMax: Int = .max) -> (
        offsets: [LogOffset], end: BackwardReadEnd
    ) {
        var entries: [LogEntry] = []
        let end = shard.space.readBackward(
            log(), before: offset, limit: limit, bytesMax: bytesMax, into: &entries)
        return (entries.map(\.offset), end)
    }
}

private func values(_ count: Int, _ byte: UInt8, bytes: Int = 1000) -> [[UInt8]] {
    Array(repeating: Array(repeating: byte, count: bytes), count: count)
}

@Suite("Logs") struct LogValueTests {
    @Test(arguments: [1, 7, 40, 1000])
    func `pages from the end have each entry once, and none that was deleted`(_ limit: Int) throws {
        let logs = try Logs()
        logs.write(values(120, 1)) { $0.retention = LogRetention(count: 100) }
        for entry in logs.read().entries[30..<70] { logs.write { $0.deleted = entry.id } }
        var found: [LogOffset] = []
        var end = BackwardReadEnd.more
        while end == .more {
            let page = logs.page(before: found.last ?? .max, limit: limit)
            #expect(page.offsets.count == min(limit, 60 - found.count))
            found += page.offsets
            end = page.end
        }
        #expect(found == logs.read().entries.map(\.offset).reversed() && end == .start)
        #expect(logs.page(before: .zero, limit: limit) == ([], .start))
    }

    @Test func `a page ends at its bytes, but has one entry`() throws {
        let logs = try Logs()
        logs.write(values(10, 1))
        #expect(logs.page(limit: 10, bytesMax: 3500).offsets.count == 3)
        #expect(logs.page(limit: 10, bytesMax: 1) == ([logs.log().end], .more))
    }

    @Test(arguments: [(0, 5, 5), (3, 5, 3), (8, 5, 5), (8, 0, 8)])
    func `the stricter of a log's and its table's limit holds`(own: Int, table: Int, kept: Int)
        throws
    {
        let logs = try Logs()
        logs.write(values(10, 1)) {
            $0.retention = LogRetention(count: own)
            $0.tableRetention = LogRetention(count: table)
        }
        #expect(logs.log().count == kept)
        #expect(logs.log().retention == LogRetention(count: own))
    }

    @Test(arguments: [1, 2, 3, 4])
    func `a log is what an array has after the same, and so in a replay`(_ seed: UInt64) throws {
        let (logs, copy) = (try Logs(), try Logs())
        logs.replica = copy.shard
        var dice = Dice(seed)
        var model: [Kept] = []
        var (kept, note, dropped) = (LogRetention(), [UInt8](), [LogOffset]())
        func drop(while mustGo: () -> Bool) {
            while !model.isEmpty, mustGo() { dropped.append(model.removeFirst().offset) }
        }
        logs.write()
        for round in 0..<2500 {
            logs.shard.now += Int64(dice.roll(3))
            switch dice.roll(40) {
            case 0:
                let count = model.count - dice.roll(model.count / 8 + 2)
                let expected = model.count - max(0, count)
                let reply = logs.write { $0.trim = LogTrim(count: max(0, count)) }
                #expect(reply.removed >= expected)
                drop { model.count > count }
            case 1 where !model.isEmpty:
                let id = model[dice.roll(model.count / 8 + 1)].id
                logs.write { $0.trim = LogTrim(before: id) }
                drop { model[0].id < id }
            case 2 where seed > 2 && dice.roll(4) == 0:
                kept =
                    [
                        LogRetention(), LogRetention(count: 1 + dice.roll(90)),
                        LogRetention(bytes: 1 + dice.roll(60_000)), LogRetention(ageMs: 100),
                    ][dice.roll(4)]
                logs.write { $0.retention = kept }
            case 3...7 where !model.isEmpty:
                let id = model.remove(at: dice.roll(model.count)).id
                #expect(logs.write { $0.deleted = id }.removed >= 1)
                #expect(logs.write { $0.deleted = id }.removed == 0)
            case 8:
                note = Array(repeating: UInt8(round & 255), count: dice.roll(300))
                note.withUnsafeBytes { bytes in _ = logs.write { $0.note = bytes } }
            default:
                let most = dice.roll(60) == 0 ? 70_000 : [1, 20, 300, 1500][dice.roll(4)]
                let new = (0..<(dice.roll(8) == 0 ? 1 + dice.roll(12) : 1)).map { _ in
                    [UInt8](repeating: UInt8(dice.roll(256)), count: dice.roll(most))
                }
                var id = logs.log().lastID
                let ms = id.ms + 1 + UInt64(dice.roll(5))
                let isExplicit = dice.roll(10) == 0
                let reply = logs.write(new, id: isExplicit ? .within(ms: ms) : .automatic)
                #expect(reply.end > model.last?.offset ?? .zero)
                let wanted = isExplicit ? ms : UInt64(reply.end.stamp.milliseconds)
                for (index, bytes) in new.enumerated() {
                    id = wanted > id.ms ? LogID(wanted, 0) : LogID(id.ms, id.sequence + 1)
                    let offset = LogOffset(stamp: reply.end.stamp, ordinal: UInt32(index))
                    model.append(Kept(offset: offset, id: id, bytes: bytes))
                }
            }
            drop {
                kept.count > 0 && model.count > kept.count
                    || kept.ageMs > 0
                        && logs.shard.now - model[0].offset.stamp.milliseconds >= kept.ageMs
                    || kept.bytes > 0 && model.count > 1
                        && model.reduce(0) { $0 + $1.bytes.count } > kept.bytes
            }
            try #require(logs.log().count == model.count, "round \(round)")
            if !model.isEmpty {
                let index = dice.roll(model.count)
                let (one, rest) = (model[index], Array(model[index...].prefix(3)))
                try #require(logs.read(.from(one.id), count: 3).entries == rest)
                try #require(logs.read(.after(one.offset), count: 2).entries == Array(rest[1...]))
                let back = logs.read(.through(one.id), count: 3, backwards: true).entries
                try #require(back == model[...index].suffix(3).reversed())
                let last = dice.roll(20)
                try #require(logs.read(.last(last)).entries == model.suffix(last))
            }
            guard round % 250 == 249 else { continue }
            for one in [logs, copy] {
                one.shard.space.audit()
                try #require(one.read().entries == model)
                #expect(one.log().bytes == model.reduce(0) { $0 + $1.bytes.count })
                #expect(Array(one.log().note) == note)
                let state = one.log().state
                #expect(one.shard.count(of: LogParts.table) == state.tailPage - state.firstPage)
                for old in dropped.dropLast().suffix(20) {
                    #expect(one.read(.after(old)).state == .gone)
                }
            }
        }
    }

    @Test func `an offset has 33 characters, which sort as the offsets do`() {
        let stamp = Stamp(milliseconds: 1_798_320_647_123, counter: 1, origin: 3)
        let all = [LogOffset.zero, LogOffset(stamp: stamp), LogOffset(stamp: stamp, ordinal: 2)]
        #expect(
            all.map(\.text) == [
                "0000000000000000_0000000000000000", "0001798320647123_0000259000000000",
                "0001798320647123_0000259000000002",
            ])
        func parse(_ text: String) -> LogOffset? {
            Array(text.utf8).withUnsafeBytes { LogOffset($0.bytes) }
        }
        for offset in all + [.max] { #expect(parse(offset.text) == offset) }
        #expect(parse("9999999999999999_9999999999999999") == .max)
        for text in [
            "", "-1", "0000000000000000-0000000000000000", "000000000000000a_0000000000000000",
        ] {
            #expect(parse(text) == nil)
        }
    }

    @Test func `the parts of a log can be put into every slot`() {
        for slot in 0..<UInt16(Slot.count) {
            let parts = LogParts(tag: LogParts.tag(forCRC: slot), id: Stamp(rawValue: 0x7B7D))
            #expect(
                parts.withKey(.anchor) { Slot.forKey($0) == slot && LogParts(ofKey: $0) == parts })
        }
    }

    @Test(arguments: [0, 16, 256, 1024])
    func `an entry takes at most 24 bytes beyond its own`(_ bytes: Int) throws {
        let logs = try Logs()
        let count = (2 << 20) / (bytes + 100)
        for _ in 0..<count { logs.write(values(1, 7, bytes: bytes)) }
        // What the index and the listing take for each page is less than 32 bytes.
        let taken = logs.shard.liveBytes + 32 * logs.shard.count - logs.log().value.count
        #expect(taken + logs.log().tailBytes <= count * (bytes + 24))
    }

    @Test func `an offset of a deleted log means nothing in a new one`() throws {
        let logs = try Logs()
        let old = logs.write(values(3, 1)).end
        logs.shard.delete("log")
        logs.write()
        #expect(logs.read(.after(old)).state == .ahead)
        logs.write(values(5, 2))
        #expect(logs.read(.after(old)).state == .gone)
        #expect(logs.read(.after(.zero)).entries.count == 5)
    }

    @Test func `when both sides of a partition append, readers of the lost side are told`() throws {
        let (one, other) = (try Logs(origin: 1), try Logs(origin: 2))
        let common = one.write(values(40, 0)).end
        other.merge(one)
        let lost = (0..<60).map { _ in one.write(values(1, 1)).end }
        for _ in 0..<70 { other.write(values(1, 2)) }
        one.merge(other)
        other.merge(one)
        for logs in [one, other] {
            #expect(logs.read(.after(common)).entries.map(\.bytes) == values(70, 2))
            for offset in lost { #expect(logs.read(.after(offset)).state == .gone) }
        }
    }

    @Test func `a reader waits for a page that has not arrived, and skips nothing`() throws {
        let (one, other) = (try Logs(origin: 1), try Logs(origin: 2))
        one.write(values(100, 1))
        other.merge(one) { $0.table == 0 || LogParts.pageNumber(ofKey: $0.key.bytes) != 1 }
        #expect(other.read().entries.isEmpty && other.read().state == .missing)
        #expect(other.write { $0.trim = LogTrim(count: 1) }.status == .missingPage)
        #expect(other.write(values(1, 2)).status == .done)
        other.merge(one)
        #expect(other.read().entries.count == 101)
    }

    @Test func `a log whose old pages another node has deleted goes on after them`() throws {
        let logs = try Logs(origin: 1)
        logs.write(values(100, 1))
        let all = logs.read().entries
        for _ in 0..<2 {
            let page = logs.shard.space.firstPart(.page, of: logs.log().parts!)
            logs.delete(try #require(page))
        }
        let dueMs = logs.shard.space.nextTrimTimeMs(of: logs.log(), tableRetention: LogRetention())
        #expect(dueMs == 0)
        #expect(logs.write().lostCount == 32)
        let left = logs.read().entries
        #expect(left.count == 68 && logs.log().count == 68 && left == all.suffix(68))
        #expect(logs.read(.after(all[20].offset)).state == .gone)
    }

    @Test func `a restored log waits for a page until all writes of its restore have arrived`()
        throws
    {
        let (one, other) = (try Logs(origin: 1), try Logs(origin: 2))
        let backedUp = one.write(values(100, 1)).end.stamp.milliseconds + 1000
        one.shard.now += 5000
        one.markRestored()
        other.merge(one) { $0.table == 0 || LogParts.pageNumber(ofKey: $0.key.bytes) != 1 }
        func isLost(atHorizonMs ms: Int64) -> Bool {
            let horizon = Stamp(milliseconds: ms, counter: 0, origin: 0)
            other.shard.space.logBookkeeping.pointee.horizon = horizon
            return other.shard.space.nextTrimTimeMs(of: other.log(), tableRetention: .init()) == 0
        }
        #expect(!isLost(atHorizonMs: backedUp))
        one.write(values(1, 2))
        other.merge(one) { $0.table == 0 }
        #expect(!isLost(atHorizonMs: backedUp))
        #expect(isLost(atHorizonMs: one.shard.now + 1000))
    }

    @Test func `after many restores, only the offsets that they have undone are gone`() throws {
        let logs = try Logs()
        logs.replica = try Shard()
        let note = Array("of a fork".utf8)
        func replace() -> LogOffset {
            logs.shard.now += 10
            let name = "likes".withBytes { EntryName($0) }
            let reply = logs.write(values(1, 1), entries: .replace(name, isQuiet: false)) {
                $0.retention = LogRetention(count: 50)
            }
            return reply.end
        }
        var replaced = [replace()]
        note.withUnsafeBytes { bytes in _ = logs.write { $0.note = bytes } }
        var undone: [LogOffset] = []
        for _ in 0..<9 {
            let ms = logs.shard.now + 5
            undone.append(LogOffset(stamp: Stamp(milliseconds: ms, counter: 0, origin: 0)))
            logs.markRestored()
            replaced += [replace(), replace()]
        }
        for offset in undone { #expect(logs.read(.after(offset)).state == .gone) }
        // The three oldest ranges have become one, with the entries between them.
        let reset = replaced.filter { logs.read(.after($0)).state != .ready }
        #expect(reset == Array(replaced[1...4]))
        #expect(Array(logs.log().note) == note)
        let copy = try #require(logs.replica?.run(.get, Array("log".utf8)).record)
        #expect(Array(Log(copy).lostRanges) == Array(logs.log().lostRanges))
    }

    @Test func `a fork has the offsets of its source, and then greater ones`() throws {
        let (source, fork) = (try Logs(), try Logs())
        fork.shard.now -= 5000
        source.write(values(100, 1)) { $0.trim = LogTrim(count: 90) }
        let all = source.read().entries
        var cursor = source.shard.space.seek(source.log(), to: .start)
        while case let slice = source.shard.space.copyEncodedEntries(
            &cursor, through: all[69].offset, bytesMax: 10_000), !slice.isEmpty
        {
            slice.withUnsafeBytes { bytes in
                _ = fork.write { ($0.start, $0.copied) = (source.log().start, bytes) }
            }
        }
        #expect(fork.read(.after(source.log().start)).entries == Array(all[..<70]))
        #expect(fork.write(values(1, 2)).end > all[69].offset)
        #expect(fork.read(.after(all[70].offset)).state == .gone)
    }

    @Test func `a write that is refused changes nothing`() throws {
        let logs = try Logs()
        logs.shard.put("text", "1")
        #expect(logs.write(values(1, 1), to: "text").status == .wrongKind)
        #expect(logs.write { $0.creates = false }.status == .refused(.missing))
        #expect(logs.write(values(1, 1), id: .exactly(LogID(5, 5))).status == .done)
        #expect(logs.write(values(2, 1), id: .exactly(LogID(6, 0))).status == .idTooSmall)
        #expect(logs.write { $0.lastID = LogID(5, 4) }.status == .idTooSmall)
        logs.write { $0.lastID = .max }
        #expect(logs.write(values(1, 1)).status == .idsExhausted)
        logs.write { $0.closes = true }
        #expect(logs.write(values(1, 1)).status == .closed)
        #expect(logs.log().count == 1)
    }

    @Test func `a log with a sliding expiry lives while it is written`() throws {
        let logs = try Logs()
        logs.write { $0.idleMs = 1000 }
        for _ in 0..<5 {
            logs.shard.now += 999
            logs.write(values(1, 1))
        }
        #expect(logs.log().count == 5)
        logs.shard.now += 1050
        #expect(logs.shard.get("log").status == .missing)
    }
}

/// An entry of an inbox as a test remembers it.
private struct Notification: Equatable {
    var offset: LogOffset
    var name: [UInt8]
    var state = EntryState.unread
    var bytes: [UInt8]
}

extension Logs {
    fileprivate var notifications: [Notification] {
        var cursor = shard.space.seek(log(), to: .start)
        var found: [Notification] = []
        while let entry = shard.space.nextEntry(&cursor) {
            found.append(
                Notification(
                    offset: entry.offset, name: Array(entry.name), state: entry.state,
                    bytes: Array(entry.bytes)))
        }
        return found
    }

    /// The values of the head and of all pages.
    fileprivate var storedBytes: Int {
        var cursor: UInt64 = 0
        var bytes = 0
        while shard.space.scanRecords(&cursor, { bytes += $0.isTombstone ? 0 : $0.valueCount }) {}
        return bytes
    }

    /// Plans the write, and does not execute it.
    fileprivate func planRemovalOfLastEntry(_ rewriting: LogRewriting) -> (
        writtenBytes: Int, heldBytes: Int, uncopiedBytes: Int
    ) {
        Array("log".utf8).withUnsafeBytes { key in
            var write = LogWrite(Key(0, key, hasher: shard.space.hasher), writableOwners: .all)
            write.tableRetention = LogRetention(count: 100)
            write.deleted = log().lastID
            write.rewriting = rewriting
            let none = UnsafeBufferPointer<UnwrittenLogEntry>(start: nil, count: 0)
            _ = shard.space.planLogWrite(write, entries: none, into: &plan, at: shard.now) { 0 }
            return (plan.writtenBytes, plan.pages.count, plan.uncopiedBytes)
        }
    }

    @discardableResult
    fileprivate func replace(_ name: String, with value: [UInt8], keep: Int, isQuiet: Bool = false)
        -> LogReply
    {
        let bytes = Array(name.utf8)
        return write([value], entries: .replace(EntryName(bytes.bytes), isQuiet: isQuiet)) {
            $0.tableRetention = LogRetention(count: keep)
        }
    }
}

@Suite("Inboxes") struct InboxTests {
    @Test(
        arguments: [(1, 5, 40), (2, 50, 300), (3, 20, 5000), (4, 200, 20)] as [(UInt64, Int, Int)])
    func `an inbox is what an array has after the same, and so in a replay`(
        seed: UInt64, keep: Int, valueBytesMax: Int
    ) throws {
        let (logs, copy) = (try Logs(), try Logs())
        logs.replica = copy.shard
        var dice = Dice(seed)
        func change(_ change: EntryChange) -> LogReply {
            logs.write(entries: change) { $0.tableRetention = LogRetention(count: keep) }
        }
        logs.write()
        var revision = logs.log().summary.revision
        var model: [Notification] = []
        var offsets: [LogOffset] = [.zero]
        for step in 0..<1500 {
            let name = Array("n\(dice.roll(keep + keep / 4))".utf8)
            let older = model.firstIndex { $0.name == name }
            switch dice.roll(10) {
            case 0:
                let entryName = EntryName(name.bytes)
                let reply = change(.remove(try #require(entryName)))
                #expect(reply.status == .done && reply.hasDeleted == (older != nil))
                if let older {
                    model.remove(at: older)
                    revision += 1
                }
            case 1:
                let state = EntryState.allCases[dice.roll(3)]
                let marked = (0..<dice.roll(20)).map { _ in offsets[dice.roll(offsets.count)] }
                #expect(change(.mark(.offsets(marked, state))).status == .done)
                for index in model.indices where marked.contains(model[index].offset) {
                    model[index].state = state
                }
                revision += 1
            case 2:
                let last = offsets[dice.roll(offsets.count)]
                #expect(change(.mark(.readUpTo(last))).status == .done)
                for index in model.indices
                where model[index].offset <= last && model[index].state == .unread {
                    model[index].state = .read
                }
                revision += 1
            default:
                let value = [UInt8](
                    repeating: UInt8(step % 256), count: 1 + dice.roll(valueBytesMax))
                let isQuiet = dice.roll(2) == 0
                let text = String(decoding: name, as: UTF8.self)
                let end = logs.replace(text, with: value, keep: keep, isQuiet: isQuiet).end
                var entry = Notification(offset: end, name: name, bytes: value)
                if let older {
                    let replaced = model.remove(at: older)
                    if isQuiet { entry.state = replaced.state }
                    revision += 1
                }
                model = (model + [entry]).suffix(keep)
                offsets = (offsets + [end]).suffix(2 * keep)
            }
            let summary = logs.log().summary
            try #require(logs.notifications == model, "step \(step)")
            #expect(summary.unread == model.count { $0.state == .unread })
            #expect(summary.revision == revision && summary == copy.log().summary)
            let from = offsets[dice.roll(offsets.count)]
            guard from >= summary.first else { continue }
            let rest = logs.read(.after(from))
            #expect(rest.state == .ready)
            #expect(rest.entries.map(\.offset) == model.map(\.offset).filter { $0 > from })
        }
        #expect(copy.notifications == model)
    }

    @Test(arguments: [1, 99])
    func `replacements behind an entry that stays take bounded memory`(names: Int) throws {
        let logs = try Logs()
        let value = [UInt8](repeating: 1, count: 200)
        for index in 0..<100 { logs.replace("\(index)", with: value, keep: 100) }
        let full = logs.storedBytes
        for step in 0..<2000 {
            logs.replace("\(1 + step * 7 % names)", with: value, keep: 100)
            try #require(logs.storedBytes < 2 * full)
        }
        #expect(logs.log().count == 100 && logs.log().start == .zero)
    }

    @Test func `an inbox that is too large to be rewritten refuses to grow, until it is smaller`()
        throws
    {
        let logs = try Logs()
        let value = [UInt8](repeating: 1, count: 1 << 19)
        for index in 0..<5 { logs.replace("\(index)", with: value, keep: 100) }
        let statuses = (0..<6).map { _ in logs.replace("4", with: value, keep: 100).status }
        #expect(
            statuses == Array(repeating: .done, count: 4) + [
                .tooLargeToRewrite, .tooLargeToRewrite,
            ])
        for entry in logs.read().entries[1...2] {
            logs.write {
                $0.deleted = entry.id
                $0.tableRetention = LogRetention(count: 100)
            }
        }
        #expect(logs.storedBytes < 2 << 20)
        #expect(logs.replace("4", with: value, keep: 100).status == .done)
    }

    @Test func `a rewrite that is only measured has the size of the real one, and copies no entry`()
        throws
    {
        let logs = try Logs()
        let value = [UInt8](repeating: 1, count: 50_000)
        for name in ["a", "b", "c", "d", "x", "x", "x"] {
            logs.replace(name, with: value, keep: 100)
        }
        let measured = logs.planRemovalOfLastEntry(.measure)
        let copied = logs.planRemovalOfLastEntry(.copy)
        #expect(measured.writtenBytes == copied.writtenBytes)
        #expect(measured.heldBytes < 1000 && measured.uncopiedBytes > 4 * value.count)
        #expect(copied.heldBytes > 4 * value.count && copied.uncopiedBytes == 0)
        #expect(logs.planRemovalOfLastEntry(.postpone).writtenBytes < 1000)
    }

    @Test(arguments: [0, 1001])
    func `only an inbox takes a name`(keep: Int) throws {
        #expect(try Logs().replace("a", with: [1], keep: keep).status == .notAnInbox)
    }

    @Test(arguments: [true, false])
    func `deletions rewrite a short log only if its table allows inboxes`(allows: Bool) throws {
        let logs = try Logs()
        func write(_ values: [[UInt8]] = [], deleting id: LogID? = nil) {
            logs.write(values) {
                $0.deleted = id
                $0.tableRetention = LogRetention(count: 100)
                $0.tableAllowsInboxes = allows
            }
        }
        for _ in 0..<100 { write([[UInt8](repeating: 1, count: 200)]) }
        let firstPage = logs.log().firstPage
        for entry in logs.read().entries[10...] { write(deleting: entry.id) }
        write([[2]])
        #expect(logs.read().entries.count == 11)
        #expect((logs.log().firstPage > firstPage) == allows)
        #expect(logs.log().hasGaps == allows)
    }

    @Test func `a notice is the same after it has travelled`() {
        let offset = LogOffset(stamp: Stamp(rawValue: 1 << 60), ordinal: 7)
        let notices: [EntryNotice] = [
            .removed(offset), .marked(.readUpTo(offset)), .marked(.offsets([], .unread)),
            .marked(.offsets([offset, .zero], .archived)),
        ]
        for notice in notices {
            let packed = notice.packed
            let whole = EntryNotice(packed: packed.bytes)
            let cut = EntryNotice(packed: packed.bytes.extracting(droppingLast: 1))
            #expect(whole == notice && cut == nil)
        }
    }
}
