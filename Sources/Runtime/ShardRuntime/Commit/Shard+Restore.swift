import Cluster
public import HTTPAPI
import Journal
public import Keyspace
import Machine
import Pools
import Safety
import Storage
import Wire

/// Records from a backup, in the journal's format. They are of one table, or parts of its logs.
/// Each is written anew, with a stamp of this cluster. The head of a log is refused unless earlier
/// jobs have brought all its pages. See docs/internals/decisions/0071.
struct RestoreJob: GatherJob {
    static let kind = FlowKind.restore
    static let writes = true

    struct Item: Sendable {
        let name: RecordName
        let group: Int
        /// The record's value, if it is the head of a log.
        let head: [UInt8]?
        let created: Stamp
        let expiresAtMs: Int64
        let bytes: [UInt8]

        var isPart: Bool { name.table == ReservedTable.logs }
    }

    let table: TableNumber
    let hasLogs: Bool
    var groups: GroupSet?
    var author = Caller.admin
    private var items: ArraySlice<Item>
    private var result = PrefixResult(count: 0)
    /// Set while a strong write waits for the cluster.
    private var verdict: Guarded<PrefixResult?>?

    /// nil: the bytes are no such records, or the node has too many tables.
    static func unpack(from unpacker: inout Unpacker, on shard: inout Shard) -> Self? {
        let space = Space(rawValue: unpacker.read(UInt64.self))
        let name = unpacker.readBytes()
        let records = (0..<unpacker.readCount(bytesMin: 4)).map { _ in unpacker.readBytes() }
        guard unpacker.isValid, unpacker.remainingBytes == 0, !records.isEmpty,
            (1...Tables.nameBytesMax).contains(name.count),
            let table = shard.tableNumber(named: name, in: space, adding: true),
            table >= ReservedTable.count || ReservedTable.restored.contains(table)
        else { return nil }
        let logs = ReservedTable.name(of: ReservedTable.logs)
        let items: [Item] = records.compactMap { bytes in
            unsafe bytes.withUnsafeBytes {
                guard let record = unsafe JournalRecord(encoded: $0), record.kind == .updated
                else { return nil }
                let isPart = unsafe record.space == .shared && record.table.elementsEqual(logs)
                guard unsafe isPart || record.space == space && record.table.elementsEqual(name)
                else { return nil }
                let own = isPart ? ReservedTable.logs : table
                return unsafe Item(
                    name: RecordName(table: own, key: Array(record.key)),
                    group: shard.store.group(of: record.key.bytes, in: own),
                    head: record.valueKind == .log ? Array(record.value) : nil,
                    created: record.created,
                    expiresAtMs: record.expiresAt, bytes: bytes)
            }
        }
        guard items.count == records.count else { return nil }
        let hasLogs = items.contains { $0.isPart || $0.head != nil }
        return Self(table: table, hasLogs: hasLogs, items: items[...])
    }

    static func unpack(from unpacker: inout Unpacker, flow _: Flow, on shard: inout Shard) -> Self?
    {
        unpack(from: &unpacker, on: &shard)
    }

    /// The groups that it has records of.
    var ownGroups: GroupSet { items.reduce(into: []) { $0.insert(group: $1.group) } }

    func pack(into packer: inout Packer, on shard: inout Shard) {
        let wanted = items.filter { groups?.has($0.group) ?? true }
        shard.store.packTable(table, into: &packer)
        packer.put(UInt32(wanted.count))
        for item in wanted { packer.put(item.bytes) }
    }

    mutating func step(on shard: inout Shard) -> JobStep<PrefixResult> {
        if let verdict { return verdict.withLock { $0 }.map { .done($0) } ?? .waits }
        let number = shard.shardIndex
        let count = shard.store.shardCount
        func isMine(_ item: Item) -> Bool {
            Slot.shard(ofGroup: item.group, shards: count) == number
        }
        items = items.drop { !isMine($0) || shard.hasRestoredLog($0) }
        guard let item = items.first else {
            if shard.store.ensureDurable(upTo: shard.store.keyspace.position) {
                return .done(result)
            }
            return unsafe shard.store.diskProblem == nil
                ? .waits : .done(PrefixResult(shard.store.journalRefusal))
        }
        if shard.store.isRevoked(author) { return .done(.revoked) }
        if let refusal = shard.writeRefusal { return unsafe .done(PrefixResult(refusal)) }
        if hasLogs { shard.store.markOrdered(table) }
        let areGuards = shard.store.isInCluster && ReservedTable.hasGuards(table)
        let isStrong = areGuards || shard.store.writesNeedMajority(in: table)
        let next = isStrong ? items.filter { isMine($0) && !shard.hasRestoredLog($0) } : [item]
        if let refusal = shard.refusalOfHalfLog(among: next) { return .done(refusal) }
        if isStrong {
            verdict = shard.proposeRestore(of: next, by: author)
            return .waits
        }
        if shard.hasLocks, shard.mustWaitForLock(shard.store.hash(of: item.name)) { return .waits }
        guard shard.store.hasJournalCapacity(changes: 2, valueBytes: item.bytes.count) else {
            return unsafe .done(PrefixResult(shard.store.journalRefusal))
        }
        guard shard.store.mayGrow(by: item.bytes.count), shard.restoreRecord(item) else {
            return unsafe .done(PrefixResult(shard.memoryRefusal(for: .admin)))
        }
        items.removeFirst()
        result.count += 1
        return .more
    }
}

/// Records of a backup that `Shard.validateRestore` has checked.
public struct PendingRestore { fileprivate let job: RestoreJob }

extension Shard {
    /// Reads records of one table from a backup, and checks that they can be restored now.
    public mutating func validateRestore(of bytes: [UInt8]) throws(RequestRefusal) -> PendingRestore
    {
        var unpacker = Unpacker(bytes)
        guard let job = RestoreJob.unpack(from: &unpacker, on: &self) else {
            throw RequestRefusal(
                status: .badRequest,
                message: "The body has no valid backup records, or the node has too many tables")
        }
        guard
            store.mapView == nil || job.table < ReservedTable.count
                || store.isSpread(job.table) == store.isSpreadByRule(of: job.table)
        else {
            throw RequestRefusal(
                status: .serviceUnavailable,
                message: "The cluster map does not list the table as spread yet: try again")
        }
        return PendingRestore(job: job)
    }

    /// Writes the records wherever their keys live. `then` gets the failure, if there is one.
    public mutating func runRestore(
        _ restore: PendingRestore, by author: Caller,
        then: @escaping (inout Shard, RequestRefusal?) -> Void
    ) {
        var job = restore.job
        // A backup may have the end of the admin's logins, which must not stop its own restore.
        job.author = job.table == ReservedTable.logins ? author.irrevocable : author
        let finish = { (shard: inout Shard, result: Result<PrefixResult, GatherFailure>) in
            let failure = PrefixResult(result).failure
            then(
                &shard,
                failure.map { RequestRefusal(status: $0.status, message: ErrorText($0.message)) })
        }
        if store.isSpread(job.table) { return gather(job, from: job.ownGroups, then: finish) }
        gather(job, in: job.table) { shard, result in
            shard.afterReplicaAcks { shard, _ in finish(&shard, result) }
        }
    }

    private static var restoreRecordName: RecordName {
        RecordName(table: ReservedTable.settings, key: StoredSetting.restoreName)
    }

    /// Stores whether a restore has sent all its records. If the command is killed, only this shows
    /// that some are missing, also in later backups.
    public mutating func markRestore(
        isFinished: Bool, by author: Caller, then: @escaping (inout Shard, RequestRefusal?) -> Void
    ) {
        let value = isFinished ? StoredSetting.finishedRestore : StoredSetting.unfinishedRestore
        changeGuard(Self.restoreRecordName, by: author, usesReserve: true) { _, _ in
            (.put(value), ())
        } then: { shard, result in
            guard case .failure(let failure) = result else { return then(&shard, nil) }
            then(&shard, failure.refusal)
        }
    }

    /// Call when the record of `markRestore` may have changed. One shard has it.
    mutating func reportUnfinishedRestore() {
        let isUnfinished =
            store.value(of: Self.restoreRecordName) == StoredSetting.unfinishedRestore
        problems.raiseOrClear(
            .restoreUnfinished,
            isUnfinished ? "A restore has not finished, so records are missing." : nil,
            source: shardIndex)
    }

    /// Whether a repeated request brings a head that has arrived already. The log may have had appends
    /// and trims since.
    fileprivate mutating func hasRestoredLog(_ item: RestoreJob.Item) -> Bool {
        item.head != nil
            && store.keyspace.hasRestoredLog(
                at: item.name.key.bytes, in: item.name.table, created: item.created)
    }

    /// Pages are missing if a client or eviction has removed the log's placeholder. In a cluster they
    /// may also be on their way.
    fileprivate mutating func refusalOfHalfLog(among items: [RestoreJob.Item]) -> PrefixResult? {
        for item in items {
            let hasExpired = item.expiresAtMs != 0 && item.expiresAtMs <= turn.wallMs
            guard let head = item.head, !hasExpired, !store.keyspace.hasAllPages(ofHead: head.bytes)
            else { continue }
            let key = String(decoding: item.name.key, as: UTF8.self)
            let table: String = displayName(of: item.name.table)
            var refusal = PrefixResult(count: 0)
            refusal.failure = (
                store.isInCluster ? .serviceUnavailable : .conflict,
                "Pages of the log \(table)/\(key) are missing"
            )
            return refusal
        }
        return nil
    }

    /// False: there is no memory for the record or its owner.
    fileprivate mutating func restoreRecord(_ item: RestoreJob.Item) -> Bool {
        unsafe item.bytes.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes),
                let stamp = unsafe store.restore(record, into: item.name.table)
            else { return false }
            if item.isPart, !store.isDrafting {
                store.scheduleLogSweep()
            } else if item.name.table < ReservedTable.count, !store.isDrafting {
                let value = unsafe Array(record.value)
                if item.name.table == ReservedTable.holds {
                    store.indexPresenceMarker(value, isStored: true)
                }
                applyInternalRecord(item.name, value: value, at: stamp)
                sendArrivedAccountsToService()
            }
            return true
        }
    }

    fileprivate mutating func proposeRestore(of items: [RestoreJob.Item], by author: Caller)
        -> Guarded<PrefixResult?>
    {
        let verdict = Guarded<PrefixResult?>(nil)
        let bytes = items.reduce(0) { $0 + $1.bytes.count }
        // A draft takes the table of the parts from its first name, or else from a stored anchor.
        let names = (items.filter { !$0.isPart } + items.filter(\.isPart)).map(\.name)
        let request = StrongRequest(
            names, writes: true, growthBytes: bytes,
            run: { shard in
                let isWhole = items.allSatisfy { shard.restoreRecord($0) }
                let tally =
                    unsafe isWhole ? PrefixResult(count: items.count) : PrefixResult(.outOfMemory)
                return { _ in verdict.withLock { $0 = tally } }
            },
            fail: { shard, failure in
                let result = unsafe PrefixResult(shard.outcome(of: failure))
                verdict.withLock { $0 = result }
            }
        )
        request.author = author
        proposeStrongRequest(request, bytes: bytes, for: .backend, on: shardIndex)
        return verdict
    }
}
