import Buffers
public import Cluster
import Identity
public import Keyspace
import Pools
import Safety

extension Change {
    /// The expiry with which a presence ends its record.
    static var endOfPresenceMs: Int64 { 1 }

    /// The write that ends a present record. Only the `expired` after it is an event.
    @unsafe public var endsPresence: Bool {
        unsafe kind == .updated && record.expiresAt == Self.endOfPresenceMs
    }
}

/// The records behind present keys: their markers in `_holds`, and the present records themselves.
extension Store {
    /// For each slot, a hash tag of two bytes that leads to it.
    private static let tags: [UInt16] = {
        var tags = [UInt16](repeating: 0, count: Slot.count)
        for tag in 0...UInt16.max where tag & 255 != 0x7D && tag >> 8 != 0x7D {
            let crc = unsafe withUnsafeBytes(of: tag.bigEndian) { unsafe Slot.crc16($0.bytes) }
            tags[Int(crc) % Slot.count] = tag
        }
        return tags
    }()

    public mutating func hash(of name: RecordName) -> UInt64 {
        let hashing = keyspace.hasher
        return hashing.hash(name.table, name.key.bytes)
    }

    public mutating func record(named name: RecordName) -> Record? {
        unsafe keyspace.get(name.key.bytes, in: name.table, at: wallMs)
    }

    /// Counts a key's presence as client memory, unless it is counted. False: client memory, or the
    /// user's share, is used up. `isNeeded`: the presence exists already, so it can't be refused.
    @discardableResult
    public mutating func reservePresenceMemory(
        for name: RecordName, terms: PresenceMarker.Terms, isTrusted: Bool = false, isNeeded: Bool
    ) -> Bool {
        let hash = self.hash(of: name)
        let bytes = Presence.ownBytes + name.key.count + terms.value.count
        guard events.presences[hash]?.held == nil else { return true }
        let user = terms.principal
        let tenant: Tenant =
            isTrusted || user == .system || user.isPartOfNode ? .backend : .user(user.rawValue)
        var held = HeldBytes(countedIn: replyMemory.client, keptBy: tenant)
        if !held.tryGrow(by: bytes, isNeeded: isNeeded) {
            guard isNeeded else { return false }
            // Beyond its share, it would take the shares of all others.
            held = HeldBytes(countedIn: replyMemory.client, for: tenant)
            _ = held.tryGrow(by: bytes, isNeeded: true)
        }
        events.presences.attachMemory(held, to: name, hash: hash)
        return true
    }

    // MARK: Markers

    /// A marker lies in the slot of its record, so one journal has both, in the order of their
    /// writes.
    private mutating func presenceMarkerKey(for name: RecordName, origin: Origin) -> [UInt8] {
        ensureTableIsKnown(name.table)
        let offset = tables[name.table].slotOffset &- tables[ReservedTable.holds].slotOffset
        let slot = Slot.forKey(name.key.bytes, offset: offset)
        let tag = Self.tags[Int(slot)]
        var key: [UInt8] = [0x7B, UInt8(tag >> 8), UInt8(tag & 255), 0x7D, origin]
        let path = self.name(of: name.table) + [UInt8(ascii: "/")] + name.key
        Digest.sha256(path.bytes).append(to: &key)
        return Array(key.prefix(21))
    }

    /// Stores a node's marker, or with nil deletes it. A marker counts for its client's quota.
    public mutating func writePresenceMarker(
        _ marker: PresenceMarker?, of origin: Origin, for name: RecordName
    ) -> Reply.Status {
        let key = presenceMarkerKey(for: name, origin: origin)
        var packer = Packer()
        if let marker {
            let owner = owners.identifier(of: marker.terms.principal.rawValue)
            unsafe packer.put(Array(tableName(name.table)))
            packer.put(name.key)
            packer.put(origin)
            packer.put(marker.leftMs ?? 0)
            packer.put(marker.terms.lingerMs)
            packer.put(owner.high)
            packer.put(owner.low)
            packer.put(marker.terms.reach.rawValue)
            if !marker.terms.value.isEmpty { packer.put(marker.terms.value) }
        }
        let status = writeInternalRecord(
            RecordName(table: ReservedTable.holds, key: key), marker == nil ? nil : packer.bytes,
            isBytes: true,
            of: marker?.terms.principal ?? .system, sparesReserve: true)
        let hash = hash(of: name)
        guard status.isDone else { return status }
        if let marker { reservePresenceMemory(for: name, terms: marker.terms, isNeeded: true) }
        events.presences.recordMarker(marker, of: origin, for: name, hash: hash, at: wallMs)
        return status
    }

    /// Takes a stored marker into the index, or out of it.
    public mutating func indexPresenceMarker(_ bytes: [UInt8], isStored: Bool) {
        var unpacker = Unpacker(bytes)
        let tableName = unpacker.readBytes()
        let key = unpacker.readBytes()
        let origin = unpacker.read(Origin.self)
        let leftMs = unpacker.read(Int64.self)
        let lingerMs = unpacker.read(Int64.self)
        let id = Identifier(high: unpacker.read(UInt64.self), low: unpacker.read(UInt64.self))
        let reach = OwnerSet(rawValue: unpacker.read(UInt8.self))
        let value = unpacker.remainingBytes > 0 ? unpacker.readBytes() : []
        guard unpacker.isValid, let owner = owners.number(adding: id, name: RawSpan()),
            let table = self.findOrAddTable(in: .shared, named: tableName.bytes)
        else { return }
        let name = RecordName(table: table, key: key)
        let marker = PresenceMarker(
            origin: origin,
            terms: .init(
                principal: Principal(rawValue: owner), reach: reach, lingerMs: lingerMs,
                value: value),
            leftMs: leftMs == 0 ? nil : leftMs)
        let hash = hash(of: name)
        if isStored { reservePresenceMemory(for: name, terms: marker.terms, isNeeded: true) }
        events.presences.recordMarker(
            isStored ? marker : nil, of: origin, for: name, hash: hash, at: wallMs)
        events.beginRecording()
    }

    /// The value of a marker; nil if there is none.
    public mutating func storedPresenceMarker(at key: Key) -> [UInt8]? {
        unsafe keyspace.get(key, at: wallMs).map { unsafe Array($0.value) }
    }

    /// Fills the index from the markers that earlier runs have left.
    public mutating func loadPresenceMarkers() {
        var page = keyspace.beginListing(
            ReservedTable.holds, prefix: RawSpan(), after: RawSpan(), steps: .max)
        while let record = unsafe keyspace.nextRecord(&page, at: wallMs) {
            unsafe indexPresenceMarker(Array(record.value), isStored: true)
        }
    }

    // MARK: Present records

    /// Creates a present record, or removes its expiry.
    public mutating func createOrPersistPresentRecord(
        _ name: RecordName, terms: PresenceMarker.Terms
    ) -> Reply.Status {
        guard let record = unsafe record(named: name) else {
            return changePresentRecord(.put, name: name, terms: terms, expiry: .never)
        }
        return unsafe record.expiresAt == 0
            ? .found : changePresentRecord(.expire, name: name, terms: terms, expiry: .never)
    }

    /// Lets a present record expire, here and on the other nodes.
    public mutating func expirePresentRecord(_ name: RecordName, markers: [PresenceMarker])
        -> Reply.Status
    {
        for marker in markers {
            let status = changePresentRecord(
                .expire, name: name, terms: marker.terms, expiry: .at(Change.endOfPresenceMs))
            if status != .notOwner { return status }
        }
        // Another user has made a new record under the key.
        return .missing
    }

    private mutating func changePresentRecord(
        _ kind: Command.Kind, name: RecordName, terms: PresenceMarker.Terms, expiry: Expiry
    ) -> Reply.Status {
        let text = terms.value.isEmpty ? Array("true".utf8) : terms.value
        return unsafe name.key.withUnsafeBytes { key in
            unsafe text.withUnsafeBytes { text in
                unsafe execute(
                    Command(
                        kind, Key(name.table, key, hasher: keyspace.hasher), by: terms.principal,
                        writableOwners: terms.reach, value: Value(.json, text), expiry: expiry)
                ).status
            }
        }
    }

    /// Called for each change while the shard has presences. True: the change makes no event.
    @unsafe @inline(never)
    mutating func updatePresence(after change: Change, hash: UInt64) -> Bool {
        guard unsafe change.kind != .updated || change.record.expiresAt != 0,
            events.presences[hash] != nil
        else { return false }
        let isAtRisk = change.kind == .updated || change.kind == .expired
        let nowMs = wallMs
        events.presences.updatePresence(hash) { presence in
            presence.riskMs = isAtRisk ? nowMs : nil
            if isAtRisk, presence.clientCount > 0 { presence.needsRecord = true }
        }
        return unsafe change.endsPresence
    }
}

extension Reply.Status {
    /// The command has had its effect, or had nothing to do.
    public var isDone: Bool { [.found, .missing, .created, .updated, .deleted].contains(self) }
}
