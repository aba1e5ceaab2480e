public import Keyspace
public import Pools

/// A shard's copy of the node's tables. It asks the registry only for a name that it does not know,
/// or when the registry has changed.
public struct TableCatalog: ~Copyable {
    public let registry: TableRegistry
    /// Only this file changes it. It is not private, because a request's lookup is inlined.
    @usableFromInline var ownTables: Tables
    /// The registry's generation of settings that the shard has applied.
    public private(set) var generation = 0
    public private(set) var hasStrongTables = false
    /// Records in users' private spaces. Public metrics do not count them.
    public private(set) var privateKeyCount = 0
    /// Tables without records that clients subscribed to in this turn. Their numbers stay reserved
    /// until `releaseHeldTables`.
    public private(set) var heldTables: [TableNumber] = []

    init(_ registry: TableRegistry, seed: UInt64) {
        self.registry = registry
        ownTables = Tables(seed: seed, inherited: registry.inherited)
        ReservedTable.register(in: &ownTables)
    }

    /// Learns the tables that other shards have added or changed.
    public mutating func refresh() { registry.refreshCopy(&ownTables) }

    @inlinable @inline(__always)
    public var hasNewSettings: Bool { registry.generation != generation }

    /// Returns the generation that was applied until now.
    public mutating func applyNewSettings() -> Int {
        let former = exchange(&generation, with: registry.generation)
        refresh()
        return former
    }

    @inlinable @inline(always)
    public mutating func numberOfSharedTable(named name: RawSpan, adding: Bool) -> TableNumber? {
        if let known = ownTables.numberOfSharedTable(named: name), !ownTables[known].isAwaited {
            return known
        }
        return registry.number(of: name, adding: adding, updating: &ownTables)
    }

    /// nil: the table does not exist, or the node has too many.
    public mutating func number(of name: RawSpan, in space: Space, adding: Bool) -> TableNumber? {
        if let known = ownTables.number(of: name, in: space), !ownTables[known].isAwaited {
            return known
        }
        return registry.number(of: name, in: space, adding: adding, updating: &ownTables)
    }

    /// The number of a shared table, even if it has only subscribers.
    public mutating func number(includingAwaited name: RawSpan) -> TableNumber? {
        registry.number(includingAwaited: name, updating: &ownTables)
    }

    /// The number of a table to which a client is about to subscribe. A missing table is made as an
    /// awaited one, and held. nil: the client has used its share of those.
    public mutating func findOrAwaitTable(named name: RawSpan, for tenant: Tenant) -> TableNumber? {
        if let known = ownTables.number(of: name, in: .shared), !ownTables[known].isAwaited {
            return known
        }
        let number = registry.findOrAwaitNumber(of: name, for: tenant, updating: &ownTables)
        if let number, ownTables[number].isAwaited { heldTables.append(number) }
        return number
    }

    /// Call at the end of the turn, when each subscription has counted itself.
    public mutating func releaseHeldTables() {
        for table in heldTables { registry.countSubscriber(of: table, begins: false) }
        heldTables.removeAll(keepingCapacity: heldTables.count < 1024)
    }

    /// Call when the settings of tables have changed.
    mutating func reviewStrongTables(isStrongByDefault: Bool) {
        let all = 0..<TableNumber(ownTables.count)
        hasStrongTables = isStrongByDefault || all.contains { ownTables[$0].consistency == .strong }
    }

    /// Counts records that were added to a table. The count is negative for removed ones.
    @inline(never)
    mutating func countRecords(_ count: Int, in table: TableNumber) {
        if Int(table) >= ownTables.count { refresh() }
        if ownTables[table].space != .shared { privateKeyCount = max(0, privateKeyCount + count) }
    }
}
