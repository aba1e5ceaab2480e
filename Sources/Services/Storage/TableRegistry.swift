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
        var subscribers = 0
        let tenant: Tenant
    }

    private struct State: ~Copyable {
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
        var awaitedNumberCount = 0
        var spreadExceptions: Set<[UInt8]> = []
        /// Ordered tables whose stored settings don't say so yet.
        var unstoredMarks: Set<TableNumber> = []
        private var hasReportedFewNumbers = false

        init(tables: consuming Tables) { self.tables = tables }

        /// The problem lasts until the node stops, because no number is ever freed.
        mutating func reportIfFewNumbersAreLeft() {
            guard !hasReportedFewNumbers, tables.count > Tables.tablesMax / 10 * 9 else { return }
            hasReportedFewNumbers = true
            problems.raise(
                .poolFull,
                "The node has used over 90 % of its 1,048,576 tables, and gives users none after "
                    + "983,040. Each private space takes one. A restart frees the empty ones.",
                advice: "Restart the node. If the problem stays, too many tables have records."
            )
        }

        mutating func recordChange(of number: TableNumber) -> Int {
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
    /// The last numbers are kept for the admin, and for the records of other nodes, which can't be
    /// refused. So the tables that all nodes make at the same moment still fit on each.
    private static let clientTablesMax = Tables.tablesMax / 16 * 15

    /// Limits the tables that users add to the shared space.
    @usableFromInline let allowance: Allowance

    private let state: Guarded<State>
    @usableFromInline let settings = Atomic<Int>(0)
    @usableFromInline let renames = Atomic<Int>(0)

    /// The rules of tables that have none of their own.
    public var inherited: TableRules { state.withLock { $0.tables.inherited } }

    /// Until the next start, only the admin and other nodes may add tables.
    public var isFull: Bool { state.withLock { $0.tables.count >= Self.clientTablesMax } }

    /// The shared tables whose rule `spread` is not the default.
    public var spreadExceptions: Set<[UInt8]> { state.withLock { $0.spreadExceptions } }

    /// How many tables the admin has given the read rule `public`.
    public var publicCount: Int {
        state.withLock { state in
            var count = 0
            for number in 0..<TableNumber(state.tables.count) {
                if state.tables[number].own.read == .open { count += 1 }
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
        ReservedTable.register(in: &tables)
        state = Guarded(State(tables: tables))
    }

    /// Makes the table of Pusher's channels, with its own rules. Called before the shards start.
    public func addChannelsTable(named name: [UInt8]) {
        state.withLock { state in
            let number = state.tables.findOrCreate(name.bytes, in: .shared)
            guard let number else { return }
            state.tables[number].own.hasChannels = true
            state.tables[number].rules = state.tables[number].own.resolved(
                inheriting: state.tables.inherited)
        }
    }

    /// Grows with every change of a table's settings.
    @inlinable
    public var generation: Int { settings.load(ordering: .acquiring) }

    /// Whether a table number was reassigned since `copy` was updated. Checked before a message of
    /// another shard is read, because its sender may already use the new assignment.
    @inlinable @inline(__always)
    public func hasReassignedNumbers(since copy: borrowing Tables) -> Bool {
        renames.load(ordering: .acquiring) > copy.changesSeen
    }

    /// The number of a table, which may be an awaited one.
    public func number(includingAwaited name: RawSpan, updating copy: inout Tables) -> TableNumber?
    {
        state.withLock { state in
            let number = state.tables.number(of: name, in: .shared)
            Self.copyChanges(state, to: &copy)
            return number
        }
    }

    /// The number of a table. With `adding`, a missing table is made, and an awaited one becomes
    /// permanent. Without it, an awaited table counts as missing. `copy` is brought up to date.
    public func number(
        of name: RawSpan, in space: Space = .shared, adding: Bool, updating copy: inout Tables
    ) -> TableNumber? {
        state.withLock { state in
            var number =
                adding
                ? state.tables.findOrCreate(name, in: space)
                : state.tables.number(of: name, in: space)
            if let found = number, state.tables[found].isAwaited {
                if adding { Self.makePermanent(found, in: &state) } else { number = nil }
            }
            if adding { state.reportIfFewNumbersAreLeft() }
            Self.copyChanges(state, to: &copy)
            return number
        }
    }

    public func refreshCopy(_ copy: inout Tables) {
        state.withLock { state in Self.copyChanges(state, to: &copy) }
    }

    /// Changes a table's settings for every shard. Each shard applies them from its next turn on.
    public func changeSettings(of number: TableNumber, to change: TableSettings) {
        state.withLock { state in
            if change.isOrdered { state.unstoredMarks.remove(number) }
            apply(change, to: number, in: &state)
        }
    }

    /// Makes a table ordered before its settings are stored.
    func markOrdered(_ number: TableNumber) {
        state.withLock { state in
            guard !state.tables[number].isOrdered else { return }
            state.unstoredMarks.insert(number)
            apply(.firstLog, to: number, in: &state)
        }
    }

    /// One of the tables that `markOrdered` has left to be stored. The caller has to store it.
    public func takeUnstoredMark() -> TableNumber? {
        state.withLock { $0.unstoredMarks.popFirst() }
    }

    private func apply(_ change: TableSettings, to number: TableNumber, in state: inout State) {
        if state.tables[number].isAwaited { Self.makePermanent(number, in: &state) }
        var info = state.tables[number]
        change.apply(to: &info, inherited: state.tables.inherited)
        let generation = state.recordChange(of: number)
        if info.rules.shownRead != state.tables[number].rules.shownRead {
            info.readRuleGeneration = generation
        }
        state.tables[number] = info
        if let spread = change.spread,
            let name = unsafe state.tables.name(of: number).map(Array.init)
        {
            state.spreadExceptions.remove(name)
            if spread != Placement.isSpreadByDefault(name) {
                state.spreadExceptions.insert(name)
            }
        }
        settings.store(generation, ordering: .releasing)
    }

    /// Changes the rules of all tables that have none of their own. With `notifiesAnyway`, the
    /// shards review their settings even if the rules stay the same.
    public func setDefaultRules(_ rules: TableRules, notifiesAnyway: Bool = false) {
        state.withLock { state in
            guard rules != state.tables.inherited || notifiesAnyway else { return }
            state.tables.inherited = rules
            // Dropping the list of changes forces every shard to compare its whole copy.
            state.forgotten += state.changes.count + 1
            state.changes = []
            for number in 0..<TableNumber(state.tables.count) {
                var info = state.tables[number]
                guard info.space == .shared else { continue }
                let formerRead = info.rules.read
                info.rules = info.own.resolved(inheriting: rules)
                if info.rules.read != formerRead { info.readRuleGeneration = state.forgotten }
                state.tables[number] = info
            }
            settings.store(state.forgotten, ordering: .releasing)
        }
    }

    // MARK: Awaited tables

    public var excessOfAwaited: Pool.Excess? { state.withLock { $0.shares.excess } }

    /// The number of a table to which a client is about to subscribe. The table is made if it is
    /// missing, and its subscriber is counted. nil: the client has used its share of
    /// awaited tables.
    public func findOrAwaitNumber(
        of name: RawSpan, for tenant: Tenant, updating copy: inout Tables
    ) -> TableNumber? {
        state.withLock { state in
            defer { Self.copyChanges(state, to: &copy) }
            if let number = state.tables.number(of: name, in: .shared) {
                guard state.tables[number].isAwaited else { return number }
                if state.awaited[number] != nil {
                    state.awaited[number]?.subscribers += 1
                    return number
                }
                guard state.shares.tryAcquire(1, for: tenant) else { return nil }
                state.vacant.remove(number)
                state.awaited[number] = AwaitedTable(subscribers: 1, tenant: tenant)
                return number
            }
            guard state.shares.tryAcquire(1, for: tenant) else { return nil }
            guard let number = assignAwaitedNumber(to: name, in: &state) else {
                state.shares.release(1, from: tenant)
                return nil
            }
            state.awaited[number] = AwaitedTable(subscribers: 1, tenant: tenant)
            return number
        }
    }

    private func assignAwaitedNumber(to name: RawSpan, in state: inout State) -> TableNumber? {
        if state.awaitedNumberCount < Self.awaitedMax {
            let number = state.tables.findOrCreate(name, in: .shared, isAwaited: true)
            if number != nil { state.awaitedNumberCount += 1 }
            return number
        }
        guard let number = state.vacant.popFirst() else { return nil }
        state.tables.rename(number, to: name)
        renames.store(state.recordChange(of: number), ordering: .releasing)
        return number
    }

    /// Counts a subscriber that joins or leaves an awaited table (see `isAwaited`). Does nothing if
    /// the table is no longer awaited.
    public func countSubscriber(of number: TableNumber, begins: Bool) {
        state.withLock { state in
            guard var awaited = state.awaited[number] else { return }
            awaited.subscribers += begins ? 1 : -1
            state.awaited[number] = awaited
            guard awaited.subscribers == 0 else { return }
            state.awaited[number] = nil
            state.shares.release(1, from: awaited.tenant)
            state.vacant.insert(number)
        }
    }

    /// Somebody writes to an awaited table, which makes it permanent.
    private static func makePermanent(_ number: TableNumber, in state: inout State) {
        state.tables[number].isAwaited = false
        state.awaitedNumberCount -= 1
        state.vacant.remove(number)
        if let awaited = state.awaited.removeValue(forKey: number) {
            state.shares.release(1, from: awaited.tenant)
        }
        _ = state.recordChange(of: number)
    }

    // MARK: Copies

    private static func copyChanges(_ state: borrowing State, to copy: inout Tables) {
        let seen = copy.changesSeen - state.forgotten
        copy.changesSeen = state.forgotten + state.changes.count
        let before = copy.count
        if seen < 0 {
            copy.inherited = state.tables.inherited
            copyChanges(0..<TableNumber(before), from: state.tables, to: &copy)
        } else if seen < state.changes.count {
            copyChanges(
                state.changes[seen...].filter { $0 < before }, from: state.tables, to: &copy)
        }
        var number = TableNumber(before)
        while number < state.tables.count, let name = unsafe state.tables.name(of: number) {
            let info = state.tables[number]
            _ = unsafe copy.findOrCreate(name.bytes, in: info.space, isAwaited: info.isAwaited)
            copy[number] = info
            number += 1
        }
    }

    /// A name may have moved from one table to another, so the old names are removed first.
    private static func copyChanges(
        _ numbers: some Collection<TableNumber>, from tables: borrowing Tables,
        to copy: inout Tables
    ) {
        var renamed: [TableNumber] = []
        for number in numbers {
            if copy[number].isAwaited, let name = unsafe tables.name(of: number),
                let old = unsafe copy.name(of: number), unsafe !old.elementsEqual(name)
            {
                copy.removeName(of: number)
                renamed.append(number)
            }
        }
        for number in renamed {
            if let name = unsafe tables.name(of: number) {
                unsafe copy.rename(number, to: name.bytes)
            }
        }
        for number in numbers { copy[number] = tables[number] }
    }
}
