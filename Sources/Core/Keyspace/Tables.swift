import Safety

/// The number that stands for a table in memory; 20 bits.
public typealias TableNumber = UInt32

/// A table's consistency setting. `inherited` follows `--consistency`.
public enum TableConsistency: UInt8, Sendable, BitwiseCopyable {
    case inherited, eventual, strong
    /// Writes need a majority, and reads don't. No request can ask for it.
    case ordered
}

/// The rules that an operator set for a table. A nil rule falls back to `--table-read` or
/// `--table-write`.
public struct ExplicitRules: Equatable, Sendable, BitwiseCopyable {
    public var read: ReadRule?
    public var write: WriteRule?
    /// The table `files` inherits no rule.
    public internal(set) var isFiles = false
    /// Nor does the table `pusher`.
    public var hasChannels = false

    public init(read: ReadRule? = nil, write: WriteRule? = nil) {
        self.read = read
        self.write = write
    }

    public func resolved(inheriting inherited: TableRules) -> TableRules {
        if hasChannels {
            var rules = TableRules(
                read: .channels, write: write == .admin ? .admin : .channels, isReadSet: true)
            rules.channelRule = read
            return rules
        }
        if isFiles {
            let rule = read == .owner ? nil : read
            return TableRules(read: rule ?? .folder, write: .folder, isReadSet: true)
        }
        return TableRules(
            read: read ?? inherited.read, write: write ?? inherited.write, isReadSet: read != nil)
    }
}

/// A table's metadata.
public struct TableInfo: Sendable {
    public var space: Space
    /// Added to the CRC16 of a key to give its slot.
    public var slotOffset: UInt16
    /// The rules now in effect. `own` holds the rules that an operator set for this table.
    public var rules: TableRules
    public var own = ExplicitRules()
    public var consistency = TableConsistency.inherited
    /// The table has held a log, or the operator has made it ordered. This is never cleared. A strong
    /// table may have it too.
    public var isOrdered = false
    /// The operator's rules `keep` and `keep_for`.
    public var retention = LogRetention()
    /// The table is one of Redis' databases, in any space.
    public internal(set) var isDatabase = false
    /// The operator's rule `spread`. It takes effect when the cluster's map has it.
    public var spread: Bool?
    /// Set by an operator's `PUT /{t}`: such a table exists even with no record in it.
    public var isConfigured = false
    /// The table has no records and exists only because of subscriptions. Its number may be reused
    /// for another name, so a shard must check its cached entry with the registry.
    public var isAwaited = false
    /// The generation of the node's table settings in which the read rule last changed.
    public var readRuleGeneration = 0
}

/// Maps each table's space and name to its number, and back.
///
/// A table *exists* for a client when it has a live record on any shard or was configured; a name
/// that was only ever asked about needs no entry here (`number(of:)` doesn't make one). Every shard
/// keeps its own copy. One shard assigns the numbers, so all copies get the same entries in the
/// same order.
///
/// It is safe because it owns its memory, and checks each number.
@safe
public struct Tables: ~Copyable {
    /// A table number has 20 bits. Each table costs a few dozen bytes per shard.
    public static let tablesMax = 1 << 20
    /// The longest name of a table (docs/reference/http.md).
    public static let nameBytesMax = 128

    /// The shared table that has the records of files.
    public static var filesName: RawSpan {
        @_lifetime(immortal) get { ("files" as StaticString).bytes }
    }

    private static let databases = (["default"] + (1..<16).map { "db\($0)" }).map { Array($0.utf8) }

    /// Whether the name is that of one of Redis' databases.
    public static func isRedisDatabase(_ name: some Collection<UInt8>) -> Bool {
        name.first == UInt8(ascii: "d") && databases.contains { $0.elementsEqual(name) }
    }

    /// In a shard's copy: the last change that the copy has applied.
    public var changesSeen = 0
    /// The rules of tables that have none of their own.
    public var inherited: TableRules
    @usableFromInline var names: Names
    private var infos: UnsafeMutablePointer<TableInfo>
    private var capacity = 16
    private var lastFound: TableNumber = 0

    public init(seed: UInt64, inherited: TableRules = TableRules()) {
        self.inherited = inherited
        names = Names(namesMax: Tables.tablesMax, seed: seed)
        unsafe infos = .allocate(capacity: capacity)
    }

    deinit { unsafe infos.deallocate() }

    public var count: Int { names.count }
    /// How many tables are in a single user's space.
    public private(set) var ownSpaces = 0

    public func number(of name: RawSpan, in space: Space) -> TableNumber? {
        Tables.withStoredName(space: space, name: name) { names.number(of: $0) }
    }

    /// The same for the shared space. Most requests name the table of the one before, so that is
    /// compared before the name is hashed.
    public mutating func numberOfSharedTable(named name: RawSpan) -> TableNumber? {
        if let last = unsafe self.name(of: lastFound),
            unsafe infos[Int(lastFound)].space == .shared,
            unsafe name.equals(last.bytes)
        {
            return lastFound
        }
        guard let found = number(of: name, in: .shared) else { return nil }
        lastFound = found
        return found
    }

    /// Returns the table's number, and creates its entry if needed. Returns nil at `tablesMax`, or
    /// if the name is empty or too long. Pass `isAwaited` for a table that only subscribers use.
    public mutating func findOrCreate(
        _ name: RawSpan, in space: Space, isAwaited: Bool = false
    ) -> TableNumber? {
        guard name.count > 0, name.count <= Tables.nameBytesMax else { return nil }
        let before = names.count
        let reservedBytes = isAwaited ? 8 + Tables.nameBytesMax : 0
        let number = Tables.withStoredName(space: space, name: name) {
            names.intern($0, reserving: reservedBytes)
        }
        guard let number, names.count > before else { return number }
        if before == capacity {
            let larger = UnsafeMutablePointer<TableInfo>.allocate(capacity: capacity * 2)
            unsafe larger.moveInitialize(from: infos, count: before)
            unsafe infos.deallocate()
            unsafe infos = larger
            capacity *= 2
        }
        let offset = Slot.offset(space, table: name)
        unsafe (infos + before).initialize(
            to: TableInfo(
                space: space, slotOffset: offset, rules: space == .shared ? inherited : .ofOwnSpace)
        )
        unsafe infos[before].isAwaited = isAwaited
        self[number].isDatabase = unsafe Self.isRedisDatabase(name.unsafeBuffer)
        if space != .shared { ownSpaces += 1 } else { markIfFilesTable(number, name) }
        return number
    }

    /// Removes the name of an `isAwaited` table, so that `rename` can reuse its number.
    public mutating func removeName(of number: TableNumber) {
        invariant(self[number].isAwaited, "a table that may have records loses its name")
        names.removeName(number)
    }

    /// Reuses the number of an `isAwaited` table of the shared space for a new name.
    public mutating func rename(_ number: TableNumber, to name: RawSpan) {
        invariant(self[number].isAwaited, "a table that may have records is renamed")
        names.removeName(number)
        _ = Tables.withStoredName(space: .shared, name: name) { stored -> TableNumber? in
            names.setName(number, stored)
            return number
        }
        let offset = Slot.offset(.shared, table: name)
        self[number] = TableInfo(space: .shared, slotOffset: offset, rules: inherited)
        self[number].isAwaited = true
        self[number].isDatabase = unsafe Self.isRedisDatabase(name.unsafeBuffer)
        markIfFilesTable(number, name)
    }

    private mutating func markIfFilesTable(_ number: TableNumber, _ name: RawSpan) {
        guard name.equals(Self.filesName) else { return }
        self[number].own.isFiles = true
        self[number].rules = self[number].own.resolved(inheriting: inherited)
    }

    /// A table's name; valid until the next table is added.
    @inlinable @inline(__always)
    public func name(of number: TableNumber) -> UnsafeRawBufferPointer? {
        guard let stored = unsafe names.name(of: number), stored.count > 8 else { return nil }
        return unsafe UnsafeRawBufferPointer(rebasing: stored[8...])
    }

    public subscript(_ number: TableNumber) -> TableInfo {
        get {
            invariant(Int(number) < names.count, "a table number nobody gave out")
            return unsafe infos[Int(number)]
        }
        set {
            invariant(Int(number) < names.count, "a table number nobody gave out")
            unsafe infos[Int(number)] = newValue
        }
    }

    /// Builds the stored form of a name: eight bytes for the space, then the table's name.
    private static func withStoredName<Result>(
        space: Space, name: RawSpan, _ body: (RawSpan) -> Result?
    ) -> Result? {
        guard name.count <= nameBytesMax else { return nil }
        return unsafe withUnsafeTemporaryAllocation(
            byteCount: 8 + nameBytesMax, alignment: 8
        ) { stored in
            unsafe stored.storeBytes(of: space.rawValue, as: UInt64.self)
            unsafe UnsafeMutableRawBufferPointer(rebasing: stored[8...]).copyMemory(
                from: name.unsafeBuffer)
            return unsafe body(UnsafeRawBufferPointer(rebasing: stored[..<(8 + name.count)]).bytes)
        }
    }
}
