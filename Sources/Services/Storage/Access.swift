public import Keyspace
import Safety

/// Tells which records of one table a client may read or change right now. `Keyspace/Access.swift`
/// decides; this type supplies the table's rules and the credential's topics. It is valid for one
/// turn at most, because it points into the shard's memory and rules can change. A caller whose
/// credential was revoked has the access of a client without one.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe public struct Access {
    public let reach: OwnerSet
    @usableFromInline let caller: Caller
    @usableFromInline let use: Grants.Use
    /// `table` and `topics` are set only if access depends on the key. In the table `files`, `table`
    /// is the user's name.
    @usableFromInline let table: UnsafeRawBufferPointer
    @usableFromInline let topics: UnsafeRawBufferPointer

    @inlinable @inline(__always)
    init(
        _ reach: OwnerSet, caller: Caller, use: Grants.Use, table: UnsafeRawBufferPointer,
        topics: UnsafeRawBufferPointer
    ) {
        self.reach = reach
        self.caller = caller
        self.use = use
        unsafe self.table = table
        unsafe self.topics = topics
    }

    @inlinable @inline(always)
    @unsafe public func permits(_ record: Record) -> Bool {
        unsafe reach.allowsAccess(
            toRecordOf: record.owner, for: caller, isNamed: isGranted(record.key.bytes))
    }

    @inlinable @inline(__always)
    @unsafe public func permits(_ key: RawSpan, ownedBy owner: RecordOwner) -> Bool {
        unsafe reach.allowsAccess(toRecordOf: owner, for: caller, isNamed: isGranted(key))
    }

    /// Whether the client may learn if there is a record under this key.
    @inlinable @inline(__always)
    @unsafe public func mayDiscover(_ key: RawSpan) -> Bool {
        unsafe reach.mayRevealExistence(isNamed: isGranted(key))
    }

    /// Whether the client may list the keys with this prefix, and subscribe to them. `permits` then
    /// filters the individual records.
    @unsafe public func mayList(prefix: RawSpan) -> Bool {
        unsafe reach.mayRevealExistence(isNamed: isGranted(prefix, isPrefix: true))
    }

    /// The owners whose record a write to this key may change.
    @inlinable @inline(__always)
    @unsafe public func writableOwners(at key: RawSpan, deletes: @autoclosure () -> Bool = false)
        -> OwnerSet
    {
        guard reach.contains(.onlyNamed) else { return reach }
        return unsafe isGranted(key) && (!reach.contains(.onlyDeletes) || deletes())
            ? reach : .nothing
    }

    @inlinable @inline(__always)
    @unsafe func isGranted(_ key: RawSpan) -> Bool {
        unsafe Self.isGranted(
            key, reach: reach, caller: caller, use: use, table: table, topics: topics)
    }

    /// Takes the fields one by one. A method would make every request build its `Access` in memory.
    @inline(never)
    @usableFromInline static func isGranted(
        _ key: RawSpan, reach: OwnerSet, caller: Caller, use: Grants.Use,
        table: UnsafeRawBufferPointer, topics: UnsafeRawBufferPointer
    ) -> Bool {
        unsafe Access(reach, caller: caller, use: use, table: table, topics: topics).isGranted(
            key, isPrefix: false)
    }

    @unsafe private func isGranted(_ key: RawSpan, isPrefix: Bool) -> Bool {
        var name = unsafe table
        if reach.contains(.orPublicChannels) {
            if isPrefix || Self.isPublicChannel(key) { return true }
            guard caller.mayUsePrivateChannels, !caller.rights.contains(.readsNothing) else {
                return false
            }
        }
        if !reach.isDisjoint(with: [.inFolder, .onlyDeletes]) {
            if reach.contains(.inFolder), unsafe !isInOwnFolder(key, isPrefix: isPrefix) {
                return false
            }
            if caller.grants == 0 { return true }
            unsafe name = Tables.filesName.unsafeBuffer
        }
        return unsafe isPrefix
            ? Grants.overlapsPrefix(topics.bytes, for: use, table: name.bytes, prefix: key)
            : Grants.matchesKey(topics.bytes, for: use, table: name.bytes, key: key)
    }

    /// Members, caches and users have keys with `/` or `#`, which no channel's name has.
    private static func isPublicChannel(_ key: RawSpan) -> Bool {
        !key.begins(with: "private-") && !key.begins(with: "presence-")
            && !key.contains { $0 == UInt8(ascii: "/") || $0 == UInt8(ascii: "#") }
    }

    @unsafe private func isInOwnFolder(_ key: RawSpan, isPrefix: Bool) -> Bool {
        let count = unsafe table.count
        // A longer name may have been cut, so several users may have it.
        guard count > 0, count <= OwnerNumbers.nameBytesMax - 3 else { return false }
        guard key.count > count else { return unsafe isPrefix && table.bytes.begins(with: key) }
        return unsafe key[count] == UInt8(ascii: "/") && key.begins(with: table.bytes)
    }
}

extension Store {
    @inlinable @inline(__always)
    public mutating func rules(of table: TableNumber) -> TableRules {
        ensureTableIsKnown(table)
        return tables[table].rules
    }

    @inlinable @inline(__always)
    public mutating func readAccess(to table: TableNumber, for caller: Caller) -> Access {
        let caller = caller.withoutRights(if: isRevoked(caller))
        let reach = rules(of: table).readableOwners(for: caller)
        return makeAccess(reach, to: table, for: caller, use: .read)
    }

    /// A forgotten user may change nothing: they would not find their record again.
    @inlinable @inline(__always)
    public mutating func writeAccess(to table: TableNumber, for caller: Caller) -> Access {
        let isValid = owners.keep(caller.principal) && !isRevoked(caller)
        let reach = isValid ? rules(of: table).writableOwners(for: caller) : .nothing
        return makeAccess(reach, to: table, for: caller, use: .write)
    }

    /// Whether the token's claim `mark` lets the caller mark the entries at this key.
    public mutating func mayMark(_ key: RawSpan, in table: TableNumber, as caller: Caller) -> Bool {
        let reach = isRevoked(caller) ? .nothing : rules(of: table).markableOwners(for: caller)
        return unsafe makeAccess(reach, to: table, for: caller, use: .mark).mayDiscover(key)
    }

    @inlinable @inline(always)
    public mutating func isVisible(_ record: Record, to caller: Caller) -> Bool {
        unsafe readAccess(to: record.table, for: caller).permits(record)
    }

    @inlinable @inline(__always)
    mutating func makeAccess(
        _ reach: OwnerSet, to table: TableNumber, for caller: Caller, use: Grants.Use
    ) -> Access {
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let (name, topics) =
            unsafe reach.contains(.onlyNamed) || caller.isBackend
            ? grantNameAndTopics(reach, table: table, caller: caller) : (none, none)
        return unsafe Access(reach, caller: caller, use: use, table: name, topics: topics)
    }

    /// What an access that depends on the key needs besides: see `Access.table`.
    @inline(never)
    @usableFromInline mutating func grantNameAndTopics(
        _ reach: OwnerSet, table: TableNumber, caller: Caller
    ) -> (UnsafeRawBufferPointer, UnsafeRawBufferPointer) {
        let nameless = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let isOwnSpace = tables[table].space != .shared
        var name = unsafe isOwnSpace ? nameless : tables.name(of: table) ?? nameless
        if !reach.isDisjoint(with: [.inFolder, .onlyDeletes]) {
            unsafe name = owners.name(of: caller.principal.rawValue).unsafeBuffer
        }
        return unsafe (
            name, caller.grants == 0 ? nameless : credentials.grants.topics(of: caller.grants)
        )
    }
}

extension Store {
    /// The table of a client's request. A write creates a missing table, if the client may.
    @inlinable @inline(__always)
    public mutating func resolveTable(_ name: RawSpan, for caller: Caller, writes: Bool)
        -> TableNumber?
    {
        if let known = table(name, adding: false) { return known }
        guard writes, mayWrite(inMissingTable: name, as: caller),
            caller.isAdmin || !registry.isFull, registry.allowance.acquire(for: caller)
        else { return nil }
        return table(name, adding: true)
    }

    /// Whether the client may write the key regardless of its owner. The caller then need not ask
    /// the key's shard.
    public mutating func mayWriteAnyRecord(
        at key: RawSpan, in table: TableNumber, as caller: Caller
    )
        -> Bool
    {
        unsafe writeAccess(to: table, for: caller).writableOwners(at: key).isSuperset(of: .all)
    }

    /// Whether the rules let the client subscribe to a key or a prefix, whoever owns its records.
    public mutating func maySubscribe(
        to name: RawSpan, isKey: Bool, in table: TableNumber, as caller: Caller
    ) -> Bool {
        hasAccess(.read, to: name, isPrefix: !isKey, in: table, as: caller)
    }

    /// Whether the client may use a key or, with `isPrefix`, some key that begins with it. The owner
    /// of a record may still stand in the way.
    public mutating func hasAccess(
        _ use: Grants.Use, to name: RawSpan, isPrefix: Bool = false, in table: TableNumber,
        as caller: Caller
    ) -> Bool {
        let access =
            use == .read ? readAccess(to: table, for: caller) : writeAccess(to: table, for: caller)
        return unsafe isPrefix ? access.mayList(prefix: name) : access.mayDiscover(name)
    }

    /// Whether the client could write any key of a table that does not exist yet.
    @inline(never)
    public mutating func mayWrite(inMissingTable name: RawSpan, as caller: Caller) -> Bool {
        let reach = isRevoked(caller) ? .nothing : registry.inherited.writableOwners(for: caller)
        guard reach.contains(.onlyNamed) else { return reach != .nothing }
        return unsafe Grants.overlapsPrefix(
            credentials.grants.topics(of: caller.grants).bytes, for: .write, table: name,
            prefix: RawSpan())
    }

    /// Why a signed-in client may not read a table or one of its keys.
    public static func readRefusalReason(under rules: TableRules, for caller: Caller)
        -> StaticString
    {
        if caller.rights.contains(.readsNothing) { return "The API key lacks the read scope" }
        if caller.grants != 0, rules.read != .admin, rules.read != .channels {
            return "The token's read list does not name this"
        }
        return switch rules.read {
        case .granted:
            "This table needs a token whose read list names the key: see docs/reference/access.md"
        case .admin: "Only the admin may read this table"
        case .channels:
            "Only the admin and backends may read Pusher's channels until the table has a read rule. After that, a private channel needs a token whose read list names it"
        case .folder: "This is not in your folder, and no read list grants access to it"
        case .open, .authenticated, .owner:
            "Another user owns this record, and only owners may read this table"
        }
    }

    public static func writeRefusalReason(under rules: TableRules, for caller: Caller)
        -> StaticString
    {
        if caller.rights.contains(.writesNothing) { return "The API key lacks the write scope" }
        if rules.write == .folder {
            return caller.rights.contains(.writesFiles)
                ? "This is not in your folder, or the token's write list does not name it"
                : "Only /file and FTP write to the table files, and you may delete only your own files"
        }
        if caller.grants != 0, rules.write != .admin {
            return "The token's write list does not name this key"
        }
        if rules.write == .channels {
            return
                "Only the admin, backends and tokens whose write list names it may write to a channel"
        }
        return rules.write == .granted
            ? "This table takes writes from tokens whose write list names the key: see docs/reference/access.md"
            : "Only the admin may write to this table"
    }
}
