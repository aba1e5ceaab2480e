import Cluster
package import Keyspace
package import Pools
import Safety
import Storage

/// The sizes of tables, by their names.
public struct TableSizes: GatherResult {
    /// The size of one table.
    public struct Size: Sendable {
        /// The number of its records.
        public internal(set) var keys = 0
        /// The memory that they take.
        public internal(set) var bytes = 0
    }

    /// All private spaces count under the empty name.
    public internal(set) var tables: [[UInt8]: Size] = [:]

    init() {}

    package init(joining parts: [TableSizes]) {
        for (name, size) in parts.flatMap(\.tables) { add(size, to: name) }
    }

    package init(from unpacker: inout Unpacker) {
        for _ in 0..<unpacker.readCount(bytesMin: 20) {
            let name = unpacker.readBytes()
            tables[name] = Size(keys: unpacker.read(Int.self), bytes: unpacker.read(Int.self))
        }
    }

    package func pack(into packer: inout Packer) {
        packer.put(UInt32(tables.count))
        for (name, size) in tables {
            packer.put(name)
            packer.put(size.keys)
            packer.put(size.bytes)
        }
    }

    mutating func add(_ size: Size, to name: [UInt8]) {
        guard size.keys > 0 else { return }
        let old = tables[name] ?? Size()
        tables[name] = Size(keys: old.keys + size.keys, bytes: old.bytes + size.bytes)
    }
}

/// Measures one shard's tables: with groups those that are spread, and else the others.
struct TableCensus: GatherJob {
    enum Question {
        /// The sizes of all tables of the shared space.
        case sizes
        /// Whether there is a record in the shared table of this name, or with nil in any table.
        case anyRecord([UInt8]?)
    }

    static let kind = FlowKind.census

    let question: Question
    var groups: GroupSet?
    private var next = ReservedTable.count
    private var walk: PrefixWalk?
    private var sizes = TableSizes()

    init(_ question: Question) { self.question = question }

    mutating func step(on shard: inout Shard) -> JobStep<TableSizes> {
        if case .anyRecord = question, !sizes.tables.isEmpty { return .done(sizes) }
        if var walk = walk.take() {
            // The shard may also have records of other groups, and counts by table only.
            let isInGroups = unsafe shard.store.recordFilter(for: groups, in: walk.table)
            var size = TableSizes.Size()
            unsafe walk.advance(in: &shard.store, steps: ShardSettings.walkStepsMax) {
                guard unsafe isInGroups($0) else { return }
                size = unsafe .init(
                    keys: size.keys + 1, bytes: size.bytes + $0.keyCount + $0.valueCount)
            }
            sizes.add(size, to: Self.sharedName(of: walk.table, in: &shard.store))
            if !walk.isAtEnd { self.walk = walk }
            return .more
        }
        // After a start, a shard may have records of a table that it has not looked up yet.
        if next == ReservedTable.count { shard.store.catalog.refresh() }
        for _ in 0..<ShardSettings.walkStepsMax {
            guard next < shard.store.tables.count else { return .done(sizes) }
            let table = next
            next += 1
            guard shard.store.keyspace.recordCount(of: table) > 0, includes(table, in: &shard.store)
            else { continue }
            if groups == nil {
                let (keys, bytes) = shard.store.size(of: table)
                sizes.add(
                    .init(keys: keys, bytes: bytes),
                    to: Self.sharedName(of: table, in: &shard.store))
            } else {
                walk = PrefixWalk(table)
            }
            break
        }
        return .more
    }

    private func includes(_ table: TableNumber, in store: inout Store) -> Bool {
        switch question {
        case .anyRecord(let name?): return name == Self.sharedName(of: table, in: &store)
        case .sizes where store.space(of: table) != .shared: return false
        case .sizes, .anyRecord: return store.isSpread(table) == (groups != nil)
        }
    }

    private static func sharedName(of table: TableNumber, in store: inout Store) -> [UInt8] {
        store.space(of: table) == .shared ? unsafe Array(store.tableName(table)) : []
    }

    func pack(into packer: inout Packer, on _: inout Shard) {
        guard case .anyRecord(let name) = question else { return packer.put(false) }
        packer.put(true)
        packer.put(name ?? [])
    }

    static func unpack(from unpacker: inout Unpacker, flow _: Flow, on _: inout Shard) -> Self? {
        guard unpacker.readFlag() else { return Self(.sizes) }
        let name = unpacker.readBytes()
        return Self(.anyRecord(name.isEmpty ? nil : name))
    }
}

extension Shard {
    /// Measures all tables of the shared space, also those of other nodes.
    public mutating func measureTables(
        then: @escaping (inout Shard, Result<TableSizes, GatherFailure>) -> Void
    ) {
        runTableCensus(.sizes, then: then)
    }

    /// Finds out whether any table has a record that a living member has acknowledged.
    public mutating func findAnyRecord(
        then: @escaping (inout Shard, Result<Bool, GatherFailure>) -> Void
    ) {
        runTableCensus(.anyRecord(nil), having: .acknowledged) {
            then(&$0, $1.map { !$0.tables.isEmpty })
        }
    }

    /// Measures the tables of this node, and under a map those of the replicas.
    mutating func runTableCensus(
        _ question: TableCensus.Question, having freshness: Freshness = [],
        then: @escaping (inout Shard, Result<TableSizes, GatherFailure>) -> Void
    ) {
        runOnAllShards(TableCensus(question)) { shard, parts in
            guard shard.store.mapView != nil else {
                return then(&shard, .success(TableSizes(joining: parts)))
            }
            shard.gather(TableCensus(question), from: .all, having: freshness) {
                then(&$0, $1.map { TableSizes(joining: parts + [$0]) })
            }
        }
    }

    /// Whether other nodes may have records in a shared table that this node does not know.
    public mutating func mayTableExistElsewhere(_ name: RawSpan) -> Bool {
        unsafe store.mapView?.map.isSpread(.shared, table: name.unsafeBuffer) == true
    }

    /// Asks the replicas about a spread table of the shared space. nil: it has no records.
    package mutating func findTableOnReplicas(
        _ name: [UInt8], having freshness: Freshness, for tenant: Tenant,
        then: @escaping (inout Shard, Result<TableNumber?, GatherFailure>) -> Void
    ) {
        let census = TableCensus(.anyRecord(name))
        gather(census, from: .all, having: freshness, for: tenant) { shard, result in
            guard case .success(let found) = result, !found.tables.isEmpty else {
                return then(&shard, result.map { _ in nil })
            }
            let table = shard.tableNumber(named: name, in: .shared, adding: true)
            then(&shard, table == nil ? .failure(.busy) : .success(table))
        }
    }
}
