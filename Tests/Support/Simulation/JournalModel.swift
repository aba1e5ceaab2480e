import Glibc
import Journal
import Keyspace
import Safety

/// The reference model of a trial's records. Each recovery is compared with it.
struct JournalModel {
    struct Item: Equatable {
        var stamp: UInt64
        var version: UInt64
        /// The seed that determines the value and its length.
        var value: UInt64
        var isTombstone = false
        var expiresAt: Int64 = 0
        var owner: UInt64 = 0
        /// The seeds of a list's elements or, for some keys, of the parts of a byte value.
        var list: [UInt64]?
    }

    struct Change {
        enum Kind {
            case put(Item)
            case evict(upTo: UInt64)
            /// The end record of a transaction. It has no key.
            case end
        }
        var key: Int
        var kind: Kind
        /// The transaction that the change belongs to; -1: none.
        var transaction = -1
    }

    /// A transaction over shards: its last record on each, and its end.
    struct Transaction {
        var lasts: [Int: CommitPosition] = [:]
        var end: (shard: Int, position: CommitPosition)?

        /// Whether the transaction is committed if the logs reach these positions.
        func isWhole(_ last: [CommitPosition]) -> Bool {
            guard let end, last[end.shard] >= end.position else { return false }
            return lasts.allSatisfy { last[$0.key] >= $0.value }
        }
    }

    /// A part of a list replaced by other elements.
    struct Splice {
        var base: UInt64
        var range: Range<Int>
        var before: [UInt64]
        var inserted: [UInt64]
    }

    /// One run's changes, by shard. A change's index is its position minus one.
    struct Run {
        var number: UInt64
        var base: [Int: Item]
        var changes: [[Change]]
        var transactions: [Transaction] = []
    }

    @unsafe static func apply(_ change: Change, to state: inout [Int: Item]) {
        switch change.kind {
        case .put(let item):
            if let existing = state[change.key], existing.stamp >= item.stamp { return }
            state[change.key] = item
        case .evict(let stamp):
            guard let existing = state[change.key], !existing.isTombstone, existing.stamp <= stamp
            else { return }
            state[change.key] = nil
        case .end: break
        }
    }

    /// The state after a run whose logs reach these positions.
    static func state(after run: Run, reaching last: [CommitPosition]) -> [Int: Item] {
        var state = run.base
        for (shard, changes) in run.changes.enumerated() {
            for change in changes.prefix(Int(last[shard])) {
                if change.transaction >= 0,
                    !run.transactions[change.transaction].isWhole(last)
                {
                    continue
                }
                unsafe apply(change, to: &state)
            }
        }
        return state
    }

    // MARK: As bytes

    static let keysMax = 96

    static func key(_ key: Int) -> [UInt8] { Array("key:\(key)".utf8) }

    static func keyNumber(_ bytes: UnsafeRawBufferPointer) -> Int {
        var number = 0
        for offset in 4..<max(4, bytes.count) {
            number = unsafe number * 10 + Int(bytes[offset]) - 48
        }
        return number
    }

    static func table(_ key: Int) -> [UInt8] { Array((key % 3 == 0 ? "events" : "default").utf8) }

    static func space(_ key: Int) -> Space { Space(rawValue: key % 5 == 0 ? 77 : 0) }

    static func slot(_ key: Int) -> UInt16 {
        unsafe table(key).withUnsafeBytes { table in
            unsafe Self.key(key).withUnsafeBytes { key in
                unsafe Slot.forKey(
                    key.bytes, offset: Slot.offset(space(keyNumber(key)), table: table.bytes))
            }
        }
    }

    /// A value that starts with its seed and is filled with one letter.
    static func value(_ seed: UInt64) -> [UInt8] {
        var random = Random(seed: seed)
        let count =
            switch random.below(60) {
            case 0: 3000 + random.below(20_000)
            case 1...4: 500 + random.below(1500)
            default: random.below(90)
            }
        var bytes = [UInt8](repeating: UInt8(97 + random.below(26)), count: count)
        for offset in 0..<min(8, count) {
            bytes[offset] = UInt8(truncatingIfNeeded: seed >> UInt64(8 * offset))
        }
        return bytes
    }

    private static func isSame(_ bytes: UnsafeRawBufferPointer, _ others: [UInt8]) -> Bool {
        unsafe others.withUnsafeBytes { others in
            guard bytes.count == others.count else { return false }
            guard let one = bytes.baseAddress, let other = others.baseAddress, others.count > 0
            else { return true }
            return unsafe memcmp(one, other, others.count) == 0
        }
    }

    /// An element starts with its seed.
    private static func element(_ seed: UInt64) -> [UInt8] {
        var bytes = [UInt8](repeating: 120, count: 8 + Int(seed % (seed % 16 == 0 ? 300 : 40)))
        for offset in 0..<8 {
            bytes[offset] = UInt8(truncatingIfNeeded: seed >> UInt64(8 * offset))
        }
        return bytes
    }

    /// Whether the key holds a byte value that gets spliced.
    static func isBytes(_ key: Int) -> Bool { key % 4 == 1 }

    /// Keys whose values are sets, hashes or sorted sets.
    static func isSet(_ key: Int) -> Bool { key % 4 == 2 }

    private static func kind(ofSet key: Int) -> ValueKind {
        [.set, .hash, .sortedSet][key / 4 % 3]
    }

    /// Small collections keep insertion order. A sorted set is ordered by seed.
    static func inOrder(_ key: Int, _ seeds: [UInt64]) -> [UInt64] {
        isSet(key) && kind(ofSet: key) == .sortedSet ? seeds.sorted() : seeds
    }

    private static func score(_ seed: UInt64) -> Double { Double(seed >> 11) }

    /// Every other field expires, long after the trial.
    private static func endMs(_ seed: UInt64) -> Int64 {
        seed % 2 == 0 ? 0 : 1 << 45 + Int64(seed >> 32)
    }

    private static func put(_ seed: UInt64, _ kind: ValueKind, into edits: inout MemberEdits) {
        unsafe element(seed).withUnsafeBytes { name in
            switch kind {
            case .hash: unsafe edits.put(name.bytes, value: name.bytes, expiresAtMs: endMs(seed))
            case .sortedSet: unsafe edits.put(name.bytes, score: score(seed))
            default: unsafe edits.put(name.bytes)
            }
        }
    }

    private static func set(_ key: Int, _ seeds: [UInt64]) -> [UInt8] {
        var members = MemberBuffer()
        members.reset(to: kind(ofSet: key), seed: 1)
        for seed in seeds {
            let name = element(seed)
            var buffer = [UInt8](
                repeating: 0, count: MemberEdits.bytesMax(name: name.count, value: name.count))
            unsafe buffer.withUnsafeMutableBytes { buffer in
                var edits = unsafe MemberEdits(in: buffer)
                put(seed, kind(ofSet: key), into: &edits)
                // After its first byte, an edit has the same encoding as a member of a set.
                unsafe members.put(
                    encoded: UnsafeRawBufferPointer(rebasing: edits.bytes[1...]).bytes)
            }
        }
        return unsafe Array(members.value)
    }

    private static func edits(_ key: Int, _ splice: Splice) -> [UInt8] {
        let gone = splice.before[splice.range].map(element)
        let come = splice.inserted.map(element)
        let bytes = (gone + come).reduce(0) {
            $0 + MemberEdits.bytesMax(name: $1.count, value: $1.count)
        }
        var buffer = [UInt8](repeating: 0, count: bytes)
        let used = unsafe buffer.withUnsafeMutableBytes { buffer in
            var edits = unsafe MemberEdits(in: buffer)
            for name in gone { unsafe name.withUnsafeBytes { unsafe edits.remove($0.bytes) } }
            for seed in splice.inserted { put(seed, kind(ofSet: key), into: &edits) }
            return edits.bytesCount
        }
        return Array(buffer[..<used])
    }

    /// The seeds of a set's members; nil if any member is not one that the trial wrote.
    private static func seeds(ofSet value: UnsafeRawBufferPointer) -> [UInt64]? {
        let members = unsafe Members(value)
        var seeds: [UInt64] = []
        unsafe members.forEach(0..<members.count) { member in
            guard member.name.count >= 8 else { return }
            let seed = member.name.integer(at: 0, as: UInt64.self)
            if members.kind == .sortedSet, member.score != score(seed) { return }
            if members.kind == .hash {
                guard member.expiresAtMs == endMs(seed),
                    unsafe isSame(member.value.unsafeBuffer, element(seed))
                else {
                    return
                }
            }
            if unsafe isSame(member.name.unsafeBuffer, element(seed)) { seeds.append(seed) }
        }
        return seeds.count == members.count ? seeds : nil
    }

    private static func parts(_ key: Int, _ seeds: some Sequence<UInt64>) -> [UInt8] {
        guard isBytes(key) else { return elements(seeds) }
        return seeds.flatMap { seed in (0..<8).map { UInt8(truncatingIfNeeded: seed >> (8 * $0)) } }
    }

    private static func seeds(ofBytes value: UnsafeRawBufferPointer) -> [UInt64]? {
        guard value.count % 8 == 0 else { return nil }
        return stride(from: 0, to: value.count, by: 8).map {
            unsafe value.loadUnaligned(fromByteOffset: $0, as: UInt64.self)
        }
    }

    /// Elements in the list encoding.
    private static func elements(_ seeds: some Sequence<UInt64>) -> [UInt8] {
        var bytes: [UInt8] = []
        for seed in seeds {
            let element = element(seed)
            var piece = [UInt8](repeating: 0, count: ListEncoding.elementBytes(element.count))
            unsafe piece.withUnsafeMutableBytes { buffer in
                unsafe element.withUnsafeBytes {
                    _ = unsafe ListEncoding.write($0, to: buffer, at: 0)
                }
            }
            bytes += piece
        }
        return bytes
    }

    private static func list(_ seeds: [UInt64]) -> [UInt8] {
        let elements = elements(seeds)
        var bytes = [UInt8](repeating: 0, count: ListEncoding.headBytes) + elements
        unsafe bytes.withUnsafeMutableBytes {
            unsafe ListEncoding.writeHead(
                count: seeds.count, front: ListEncoding.headBytes, used: elements.count,
                to: $0.baseAddress.unsafelyUnwrapped)
        }
        return bytes
    }

    /// The seeds of a list's elements; nil if the list is invalid.
    private static func seeds(_ value: UnsafeRawBufferPointer) -> [UInt64]? {
        guard unsafe ListEncoding.isValid(value) else { return nil }
        let form = unsafe ListEncoding(value)
        var seeds: [UInt64] = []
        var offset = 0
        while offset < form.used {
            let (bytes, next) = unsafe form.element(at: offset)
            guard bytes.count >= 8 else { return nil }
            let seed = unsafe bytes.loadUnaligned(as: UInt64.self)
            guard unsafe isSame(bytes, element(seed)) else { return nil }
            seeds.append(seed)
            offset = next
        }
        return seeds
    }

    /// Passes the journal record of a change to `body`. The record is valid only in that call.
    static func withRecord<Value>(
        _ key: Int, _ kind: JournalRecord.Kind, _ item: Item, _ splice: Splice? = nil,
        transaction: Int = -1, _ body: (borrowing JournalRecord) -> Value
    ) -> Value {
        var value: [UInt8] = []
        if let splice {
            value = isSet(key) ? edits(key, splice) : parts(key, splice.inserted)
        } else if kind == .updated {
            value =
                item.list.map {
                    isBytes(key) ? parts(key, $0) : isSet(key) ? set(key, $0) : list($0)
                }
                ?? Self.value(item.value)
        }
        return unsafe Self.key(key).withUnsafeBytes { name in
            unsafe table(key).withUnsafeBytes { table in
                unsafe value.withUnsafeBytes { value in
                    var record = JournalRecord()
                    record.kind = kind
                    record.slot = slots[key]
                    record.stamp = Stamp(rawValue: item.stamp)
                    record.created = Stamp(rawValue: item.stamp - item.value % 3)
                    record.version = item.version
                    record.expiresAt = item.expiresAt
                    record.owner = OwnerID(high: 0, low: item.owner)
                    record.space = space(key)
                    unsafe record.table = table
                    unsafe record.key = name
                    if item.list != nil {
                        record.valueKind =
                            isBytes(key) ? .bytes : isSet(key) ? Self.kind(ofSet: key) : .list
                    }
                    unsafe record.value = value
                    record.transaction = UInt64(transaction + 1)
                    if let splice {
                        record.base = Stamp(rawValue: splice.base)
                        if isSet(key) { return body(record) }
                        record.spliceOffset = UInt32(
                            parts(key, splice.before[..<splice.range.lowerBound]).count)
                        record.spliceRemoved = UInt32(
                            parts(key, splice.before[splice.range]).count)
                        record.spliceCountChange =
                            isBytes(key) ? 0 : Int32(splice.inserted.count - splice.range.count)
                    }
                    return body(record)
                }
            }
        }
    }

    static let slots: [UInt16] = (0..<keysMax).map { slot($0) }

    // MARK: Reading

    /// A shard's keyspace, with the state to replay log records into it as a node does.
    final class Reader {
        private var keyspace: Keyspace
        private var replay = Replay()
        private var owners: [UInt64] = []
        private(set) var failure: String?

        init() throws(ReservationRefused) {
            var settings = Keyspace.Settings(seed: 5)
            settings.segmentBytes = 64 << 10
            settings.addressBytes = 64 << 20
            settings.tombstonesMax = 4096
            keyspace = try Keyspace.make(settings)
            keyspace.beginLoading(expecting: JournalModel.keysMax)
        }

        @unsafe func apply(_ record: borrowing JournalRecord) {
            guard let owner = unsafe owner(record) else { return }
            let applied = unsafe replay.apply(
                record, key: key(record), owner: owner, at: 0, into: &keyspace)
            if applied == .baseMismatch { failure = "a list was changed that is not there" }
            if applied == .outOfMemory { failure = "there was no memory for a record" }
        }

        @unsafe func keepUncommitted(_ record: borrowing JournalRecord) {
            guard let owner = unsafe owner(record) else { return }
            unsafe replay.stashUncommitted(record, key: key(record), owner: owner, at: 0)
        }

        private func key(_ record: borrowing JournalRecord) -> Key {
            let number = unsafe JournalModel.keyNumber(record.key)
            let table = (number % 3 == 0 ? 1 : 0) + (number % 5 == 0 ? 2 : 0)
            return unsafe Key(TableNumber(table), record.key, hasher: keyspace.hasher)
        }

        /// The record's owner; nil if its key, slot, space and table do not match each other.
        @unsafe private func owner(_ record: borrowing JournalRecord) -> Principal? {
            let key = unsafe JournalModel.keyNumber(record.key)
            guard key >= 0, key < JournalModel.keysMax, record.slot == JournalModel.slots[key],
                record.space == JournalModel.space(key),
                unsafe JournalModel.isSame(record.table, JournalModel.table(key))
            else {
                failure = "a record came back as none that was written"
                return nil
            }
            if owners.last != record.owner.low { owners.append(record.owner.low) }
            return Principal(rawValue: UInt32(owners.count) + 1)
        }

        /// All records now in the keyspace.
        func items() -> [Int: Item] {
            keyspace.finishLoading()
            var items: [Int: Item] = [:]
            var cursor: UInt64 = 0
            var isMore = true
            while isMore {
                isMore = unsafe keyspace.scanRecords(&cursor) { record in
                    let key = unsafe JournalModel.keyNumber(record.key)
                    let seed = unsafe owners[Int(record.owner.rawValue) - 2]
                    var item = unsafe Item(
                        stamp: record.stamp.rawValue, version: record.version, value: seed,
                        isTombstone: record.isTombstone, expiresAt: record.expiresAt, owner: seed)
                    if unsafe record.isTombstone {
                        // A tombstone keeps the deleted record's owner, while the journal has the
                        // deletion's owner.
                        item.value = 0
                        item.owner = 0
                    } else if unsafe record.kind == .list {
                        item.list = unsafe JournalModel.seeds(record.value)
                        if item.list == nil {
                            failure = "a list came back as none that was written"
                        }
                    } else if unsafe record.kind.hasMembers {
                        item.list = unsafe JournalModel.seeds(ofSet: record.value)
                        if item.list == nil { failure = "a set came back as none that was written" }
                    } else if unsafe record.kind == .bytes {
                        item.list = unsafe JournalModel.seeds(ofBytes: record.value)
                    } else if unsafe !JournalModel.isSame(record.value, JournalModel.value(seed)) {
                        failure = "a value came back as none that was written"
                    }
                    items[key] = item
                }
            }
            return items
        }
    }
}
