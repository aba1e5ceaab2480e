import Cluster
public import Keyspace
import Machine
public import Pools
import Safety
public import Synchronization

/// The node's tables, numbered once for all shards.
///
/// Each shard works on its own copy. It uses the registry only for a name that it does not know, or
/// when the generation shows that something has changed. So ordinary requests never take the lock.
/// An update copies only what was added or changed since the last one.
///
/// A client may subscribe to a table that nobody has written to. Such an *awaited* table gets a
/// number like any other, and the first write makes the table permanent. Until then its number can
/// be given to another name, once its last subscriber has left and no new numbers are available.
public final class TableRegistry: @unchecked Sendable {
    private struct AwaitedTable {
        var listeners = 0
        let payer: Tenant
    }

    private struct Known: ~Copyable {
        var tables: Tables
        /// Tables that were changed after they were added, in order. The first `forgotten` changes
        /// have been dropped.
        var changes: [TableNumber] = []
        var forgotten = 0
        var awaited: [TableNumber: AwaitedTable] = [:]
        var shares = Pool(.awaitedTables, capacity: TableRegistry.awaitedMax)
        /// Awaited tables whose last subscriber has left.
        var vacant: Set<TableNumber> = []
        /// How many numbers belong to awaited tables, with or without subscribers.
        var numbersLent = 0
        var spreadExceptions: Set<[UInt8]> = []

        mutating func note(_ number: TableNumber) -> Int {
            if changes.count >= TableRegistry.changesMax {
                forgotten += changes.count
                changes.removeAll(keepingCapacity: true)
            }
            changes.append(number)
            return forgotten + changes.count
        }
    }

    /// A shard's copy that has missed more changes than this is compared table by table.
    fileprivate static let changesMax = 4096
    /// The most awaited tables. Each takes a few hundred bytes.
    static let awaitedMax = 16_384

    /// Limits the tables that users add to the shared space.
    @usableFromInline let allowance: Allowance

    private let known: Guarded<Known>
    @usableFromInline let settings = Atomic<Int>(0)
    @usableFromInline let renames = Atomic<Int>(0)

    /// The rules of tables that have none of their own.
    public var inherited: TableRules { known.withLock { $0.tables.inherited } }

    /// The shared tables whose rule `spread` is not the default.
    public var spreadExceptions: Set<[UInt8]> { known.withLock { $0.spreadExceptions } }

    /// How many tables the admin has given the read rule `public`.
    public var publicCount: Int {
        known.withLock { known in
            var count = 0
            for number in 0..<TableNumber(known.tables.count) {
                if known.tables[number].own.read == .open { count += 1 }
            }
            return count
        }
    }

    /// A table takes up to 1 KiB that no limit counts, and is kept until the next start. So users
    /// get tables for a sixteenth of the memory, and each for at most the size of the quota. Three
    /// quarters of the numbers are left for private spaces and the admin.
    public init(seed: UInt64, memoryBytes: Int = 0, quota: Quota.Amount? = nil) {
        allowance = Allowance(
            countMax: min(16_384, quota.map { max(16, min($0.keys, $0.bytes / 1024)) } ?? .max),
            supply: min(Tables.tablesMax / 4, memoryBytes > 0 ? memoryBytes / 16 / 1024 : .max))
        var tables = Tables(seed: seed)
        ReservedTable.open(in: &tables)
        known = Guarded(Known(tables: tables))
    }

    /// Makes the table of Pusher's channels, with its own rules. Called before the shards start.
    public func addChannels(named name: [UInt8]) {
        known.withLock { known in
            let number = known.tables.number(adding: name.bytes, in: .shared)
            guard let number else { return }
            known.tables[number].own.hasChannels = true
            known.tables[number].rules = known.tables[number].own.over(known.tables.inherited)
        }
    }

    /// Grows with every change of a table's settings.
    @inlinable
    public var generation: Int { settings.load(ordering: .acquiring) }

    /// Whether a table number was reassigned since `copy` was updated. Checked before a message of
    /// another shard is read, because its sender may already use the new assignment.
    @inlinable @inline(__always)
    public func hasRenamed(since copy: borrowing Tables) -> Bool {
        renames.load(ordering: .acquiring) > copy.changesSeen
    }

    /// The number of a table, which may be an awaited one.
    public func number(listenedTo name: RawSpan, updating copy: inout Tables) -> TableNumber? {
        known.withLock { known in
            let number = known.tables.number(of: name, in: .shared)
            Self.copyChanges(known, to: &copy)
            return number
        }
    }

    /// The number of a table. With `adding`, a missing table is made, and an awaited one becomes
    /// permanent. Without it, an awaited table counts as missing. `copy` is brought up to date.
    public func number(
        of name: RawSpan, in space: Space = .shared, adding: Bool, updating copy: inout Tables
    ) -> TableNumber? {
        known.withLock { known in
            var number =
                adding
                ? known.tables.number(adding: name, in: space)
                : known.tables.number(of: name, in: space)
            if let found = number, known.tables[found].isAwaited {
                if adding { Self.keep(found, &known) } else { number = nil }
            }
            Self.copyChanges(known, to: &copy)
            return number
        }
    }

    public func update(_ copy: inout Tables) {
        known.withLock { known in Self.copyChanges(known, to: &copy) }
    }

    /// Changes a table's settings for every shard. Each shard applies them from its next turn on.
    public func change(_ number: TableNumber, _ change: TableSettings) {
        known.withLock { known in
            if known.tables[number].isAwaited { Self.keep(number, &known) }
            var info = known.tables[number]
            change.apply(to: &info, inherited: known.tables.inherited)
            let generation = known.note(number)
            if info.rules.shownRead != known.tables[number].rules.shownRead {
                info.readRuleGeneration = generation
            }
            known.tables[number] = info
            if let spread = change.spread,
                let name = unsafe known.tables.name(number).map(Array.init)
            {
                known.spreadExceptions.remove(name)
                if spread != Placement.isSpreadByDefault(name) {
                    known.spreadExceptions.insert(name)
                }
            }
            settings.store(generation, ordering: .releasing)
        }
    }

    /// Changes the rules of all tables that have none of their own. With `notifiesAnyway`, the
    /// shards review their settings even if the rules stay the same.
    public func inherit(_ rules: TableRules, notifiesAnyway: Bool = false) {
        known.withLock { known in
            guard rules != known.tables.inherited || notifiesAnyway else { return }
            known.tables.inherited = rules
            // Dropping the list of changes forces every shard to compare its whole copy.
            known.forgotten += known.changes.count + 1
            known.changes = []
            for number in 0..<TableNumber(known.tables.count) {
                var info = known.tables[number]
                guard info.space == .shared else { continue }
                let formerRead = info.rules.read
                info.rules = info.own.over(rules)
                if info.rules.read != formerRead { info.readRuleGeneration = known.forgotten }
                known.tables[number] = info
            }
            settings.store(known.forgotten, ordering: .releasing)
        }
    }

    // MARK: Awaited tables

    public var excessOfAwaited: Pool.Excess? { known.withLock { $0.shares.excess } }

    /// The number of a table to which a client is about to subscribe. The table is made if it is
    /// missing, and its subscriber is counted. nil: the client has used its share of
    /// awaited tables.
    public func number(
        awaiting name: RawSpan, for payer: Tenant, updating copy: inout Tables
    ) -> TableNumber? {
        known.withLock { known in
            defer { Self.copyChanges(known, to: &copy) }
            if let number = known.tables.number(of: name, in: .shared) {
                guard known.tables[number].isAwaited else { return number }
                if known.awaited[number] != nil {
                    known.awaited[number]?.listeners += 1
                    return number
                }
                guard known.shares.tryAcquire(1, for: payer) else { return nil }
                known.vacant.remove(number)
                known.awaited[number] = AwaitedTable(listeners: 1, payer: payer)
                return number
            }
            guard known.shares.tryAcquire(1, for: payer) else { return nil }
            guard let number = lend(to: name, &known) else {
                known.shares.release(1, from: payer)
                return nil
            }
            known.awaited[number] = AwaitedTable(listeners: 1, payer: payer)
            return number
        }
    }

    private func lend(to name: RawSpan, _ known: inout Known) -> TableNumber? {
        if known.numbersLent < Self.awaitedMax {
            let number = known.tables.number(adding: name, in: .shared, isAwaited: true)
            if number != nil { known.numbersLent += 1 }
            return number
        }
        guard let number = known.vacant.popFirst() else { return nil }
        known.tables.rename(number, to: name)
        renames.store(known.note(number), ordering: .releasing)
        return number
    }

    /// Counts a subscriber that joins or leaves an awaited table (see `isAwaited`). Does nothing if
    /// the table is no longer awaited.
    public func listen(to number: TableNumber, begins: Bool) {
        known.withLock { known in
            guard var awaited = known.awaited[number] else { return }
            awaited.listeners += begins ? 1 : -1
            known.awaited[number] = awaited
            guard awaited.listeners == 0 else { return }
            known.awaited[number] = nil
            known.shares.release(1, from: awaited.payer)
            known.vacant.insert(number)
        }
    }

    /// Somebody writes to an awaited table, which makes it permanent.
    private static func keep(_ number: TableNumber, _ known: inout Known) {
        known.tables[number].isAwaited = false
        known.numbersLent -= 1
        known.vacant.remove(number)
        if let awaited = known.awaited.removeValue(forKey: number) {
            known.shares.release(1, from: awaited.payer)
        }
        _ = known.note(number)
    }

    // MARK: Copies

    private static func copyChanges(_ known: borrowing Known, to copy: inout Tables) {
        let seen = copy.changesSeen - known.forgotten
        copy.changesSeen = known.forgotten + known.changes.count
        let before = copy.count
        if seen < 0 {
            copy.inherited = known.tables.inherited
            copyChanges(0..<TableNumber(before), known.tables, to: &copy)
        } else if seen < known.changes.count {
            copyChanges(known.changes[seen...].filter { $0 < before }, known.tables, to: &copy)
        }
        var number = TableNumber(before)
        while number < known.tables.count, let name = unsafe known.tables.name(number) {
            let info = known.tables[number]
            _ = unsafe copy.number(adding: name.bytes, in: info.space, isAwaited: info.isAwaited)
            copy[number] = info
            number += 1
        }
    }

    /// A name may have moved from one table to another, so the old names are removed first.
    private static func copyChanges(
        _ numbers: some Collection<TableNumber>, _ tables: borrowing Tables, to copy: inout Tables
    ) {
        var renamed: [TableNumber] = []
        for number in numbers {
            if copy[number].isAwaited, let name = unsafe tables.name(number),
                let old = unsafe copy.name(number), unsafe !old.elementsEqual(name)
            {
                copy.removeName(of: number)
                renamed.append(number)
            }
        }
        for number in renamed {
            if let name = unsafe tables.name(number) { unsafe copy.rename(number, to: name.bytes) }
        }
        for number in numbers { copy[number] = tables[number] }
    }
}
