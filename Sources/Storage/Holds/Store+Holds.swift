public import Cluster
import Identity
public import Keyspace

extension Change {
    /// The expiry with which a hold ends its record.
    static var endOfHoldMs: Int64 { 1 }

    /// The write that ends a held record. Only the `expired` after it is an event.
    public var endsHold: Bool { kind == .updated && record.expiresAt == Self.endOfHoldMs }
}

/// The records behind held keys: their marks in `_holds`, and the held records themselves.
extension Store {
    /// For each slot, a hash tag of two bytes that leads to it.
    private static let tags: [UInt16] = {
        var tags = [UInt16](repeating: 0, count: Slot.count)
        for tag in 0...UInt16.max where tag & 255 != 0x7D && tag >> 8 != 0x7D {
            let crc = unsafe withUnsafeBytes(of: tag.bigEndian) { unsafe Slot.crc16($0) }
            tags[Int(crc) % Slot.count] = tag
        }
        return tags
    }()

    public mutating func hash(of name: RecordName) -> UInt64 {
        let hashing = keyspace.hashing
        return unsafe name.key.withUnsafeBytes { unsafe hashing.hash(name.table, $0) }
    }

    public mutating func record(named name: RecordName) -> Record? {
        unsafe name.key.withUnsafeBytes {
            unsafe keyspace.get(Key(name.table, $0, keyspace.hashing), at: wallMs)
        }
    }

    // MARK: Marks

    /// A mark lies in the slot of its record, so one journal has both, in the order of their writes.
    private mutating func markKey(_ name: RecordName, _ origin: Origin) -> [UInt8] {
        learn(name.table)
        let offset = tables[name.table].slotOffset &- tables[ReservedTable.holds].slotOffset
        let slot = unsafe name.key.withUnsafeBytes { unsafe Slot.of($0, offset: offset) }
        let tag = Self.tags[Int(slot)]
        var key: [UInt8] = [0x7B, UInt8(tag >> 8), UInt8(tag & 255), 0x7D, origin]
        let path = unsafe Array(tableName(name.table)) + [UInt8(ascii: "/")] + name.key
        unsafe Digest.sha256(path.span.bytes).append(to: &key)
        return Array(key.prefix(21))
    }

    /// Stores a node's mark, or with nil deletes it.
    public mutating func write(_ mark: HoldMark?, of origin: Origin, for name: RecordName)
        -> Reply.Status
    {
        let key = markKey(name, origin)
        var packer = Packer()
        if let mark {
            let owner = owners.identifier(of: mark.terms.principal.rawValue)
            unsafe packer.put(Array(tableName(name.table)))
            packer.put(name.key)
            packer.put(origin)
            packer.put(mark.leftMs ?? 0)
            packer.put(mark.terms.lingerMs)
            packer.put(owner.high)
            packer.put(owner.low)
            packer.put(mark.terms.reach.rawValue)
        }
        keyspace.sparesReserve = true
        defer { keyspace.sparesReserve = false }
        let status = unsafe key.withUnsafeBytes { key in
            unsafe packer.bytes.withUnsafeBytes { value in
                unsafe change(
                    Command(
                        mark == nil ? .delete : .put,
                        Key(ReservedTable.holds, key, keyspace.hashing), by: .system, reach: .all,
                        value: Value(.bytes, value))
                ).status
            }
        }
        let hash = hash(of: name)
        if status.isDone { feed.holds.note(mark, of: origin, name, hash, at: wallMs) }
        return status
    }

    /// Takes a stored mark into the book, or out of it.
    public mutating func note(mark bytes: [UInt8], isStored: Bool) {
        var from = Unpacker(bytes)
        let (tableName, key, origin) = (from.takeBytes(), from.takeBytes(), from.take(Origin.self))
        let (leftMs, lingerMs) = (from.take(Int64.self), from.take(Int64.self))
        let id = Identifier(high: from.take(UInt64.self), low: from.take(UInt64.self))
        let reach = OwnerSet(rawValue: from.take(UInt8.self))
        let nameless = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        guard from.isWhole, let owner = unsafe owners.number(adding: id, name: nameless),
            let table = unsafe tableName.withUnsafeBytes({ unsafe self.table(.shared, $0) })
        else { return }
        let name = RecordName(table: table, key: key)
        let mark = HoldMark(
            origin: origin,
            terms: .init(principal: Principal(rawValue: owner), reach: reach, lingerMs: lingerMs),
            leftMs: leftMs == 0 ? nil : leftMs)
        let hash = hash(of: name)
        feed.holds.note(isStored ? mark : nil, of: origin, name, hash, at: wallMs)
        feed.hasSubscribers = true
    }

    /// The value of a mark; nil if there is none.
    public mutating func storedMark(_ key: Key) -> [UInt8]? {
        keyspace.get(key, at: wallMs).map { unsafe Array($0.value) }
    }

    /// Fills the book from the marks that earlier runs have left.
    public mutating func readMarks() {
        let all = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var page = unsafe keyspace.list(ReservedTable.holds, prefix: all, after: all, steps: .max)
        while let record = keyspace.next(&page, at: wallMs) {
            unsafe note(mark: Array(record.value), isStored: true)
        }
    }

    // MARK: Held records

    /// Creates a held record as `true`, or removes its expiry.
    public mutating func keep(_ name: RecordName, _ terms: HoldMark.Terms) -> Reply.Status {
        guard let record = record(named: name) else { return change(.put, name, terms, .never) }
        return record.expiresAt == 0 ? .found : change(.expire, name, terms, .never)
    }

    /// Lets a held record expire, here and on the other nodes.
    public mutating func end(_ name: RecordName, _ marks: [HoldMark]) -> Reply.Status {
        for mark in marks {
            let status = change(.expire, name, mark.terms, .at(Change.endOfHoldMs))
            if status != .notOwner { return status }
        }
        // Another user has made a new record under the key.
        return .missing
    }

    private mutating func change(
        _ kind: Command.Kind, _ name: RecordName, _ terms: HoldMark.Terms, _ expiry: Expiry
    ) -> Reply.Status {
        let text: StaticString = "true"
        let value = unsafe Value(.json, UnsafeRawBufferPointer(start: text.utf8Start, count: 4))
        return unsafe name.key.withUnsafeBytes { key in
            unsafe change(
                Command(
                    kind, Key(name.table, key, keyspace.hashing), by: terms.principal,
                    reach: terms.reach, value: value, expiry: expiry)
            ).status
        }
    }

    /// Called for each change while the shard has holds. True: the change makes no event.
    @inline(never)
    mutating func noteHeld(_ change: Change, _ hash: UInt64) -> Bool {
        guard change.kind != .updated || change.record.expiresAt != 0, feed.holds[hash] != nil
        else { return false }
        let isAtRisk = change.kind == .updated || change.kind == .expired
        let nowMs = wallMs
        feed.holds.change(hash) { hold in
            hold.riskMs = isAtRisk ? nowMs : nil
            if isAtRisk, hold.holders > 0 { hold.needsRecord = true }
        }
        return change.endsHold
    }
}

extension Reply.Status {
    /// The command has had its effect, or had nothing to do.
    public var isDone: Bool { [.found, .missing, .created, .updated, .deleted].contains(self) }
}
