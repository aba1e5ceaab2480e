import Cluster
import Keyspace
import Pools
import Safety
import Synchronization
import Testing

@testable import Storage

@Suite struct `The memory limit of a shard` {
    @Test func `it is news only when it is first reached`() {
        var limit = MemoryLimit()
        #expect(limit.reach(neededBytes: 10) == true)
        #expect(limit.reach(neededBytes: 10) == false)
        #expect(limit.isReached)
    }

    @Test func `it holds until the largest refused write and a sixteenth more would fit`() {
        var limit = MemoryLimit()
        _ = limit.reach(neededBytes: 500)
        _ = limit.reach(neededBytes: 20)
        #expect(limit.recover(freeBytes: 599, limitBytes: 1600) == false)
        #expect(limit.recover(freeBytes: 600, limitBytes: 1600) == true)
        #expect(limit.recover(freeBytes: 600, limitBytes: 1600) == false)
    }

    @Test func `refusals are logged once for each time that the limit is reached`() {
        var limit = MemoryLimit()
        _ = limit.reach(neededBytes: 1)
        #expect(limit.reviewRefusal(canEvict: true) == nil)
        #expect(limit.reviewRefusal(canEvict: false) == .begins(isNews: true))
        #expect(limit.reviewRefusal(canEvict: false) == nil)
        #expect(limit.reviewRefusal(canEvict: true) == .ends)
        #expect(limit.reviewRefusal(canEvict: false) == .begins(isNews: false))
        _ = limit.recover(freeBytes: 1000, limitBytes: 1000)
        #expect(limit.reviewRefusal(canEvict: false) == .ends)
        _ = limit.reach(neededBytes: 1)
        #expect(limit.reviewRefusal(canEvict: false) == .begins(isNews: true))
    }

    @Test func `a sample lasts until the memory has changed by a 32nd, or it is old`() {
        var limit = MemoryLimit()
        #expect(limit.renewSample(memoryBytes: 2000, limitBytes: 3200, nowMs: 1) == true)
        #expect(limit.renewSample(memoryBytes: 2099, limitBytes: 3200, nowMs: 2) == nil)
        #expect(limit.renewSample(memoryBytes: 2100, limitBytes: 3200, nowMs: 2) == true)
        let laterMs = 2 + MemoryLimit.sampleLifeMs
        #expect(limit.renewSample(memoryBytes: 2100, limitBytes: 3200, nowMs: laterMs) == true)
        #expect(limit.renewSample(memoryBytes: 1000, limitBytes: 3200, nowMs: laterMs) == false)
        #expect(!limit.hasSample)
    }
}

@Suite struct `Clearing tables` {
    private let marker = RecordName(table: ReservedTable.cleared, key: [1])

    @Test func `records are deleted only once the marker is committed`() {
        var clearings = Clearings()
        clearings.add(20, marker: marker, at: 7, nowMs: 100)
        #expect(clearings.beginSlice(committedThrough: 6, nowMs: 100) == false)
        #expect(clearings.dueMs == 100 + Clearings.retryMs)
        #expect(clearings.beginSlice(committedThrough: 7, nowMs: 101) == false)
        #expect(clearings.beginSlice(committedThrough: 7, nowMs: 105) == true)
        clearings.endSlice(nowMs: 105)
        #expect(clearings.dueMs == 105)
    }

    @Test func `the marker of a table that was cleared again stays until the last clearing`() {
        var clearings = Clearings()
        clearings.add(20, marker: marker, at: 1, nowMs: 0)
        clearings.add(20, marker: marker, at: 2, nowMs: 0)
        #expect(clearings.finishFirst() == nil)
        #expect(clearings.finishFirst() == marker)
        clearings.endSlice(nowMs: 0)
        #expect(clearings.dueMs == nil)
    }
}

@Suite struct `The transactions of a journal` {
    @Test func `two shards never choose the same id`() {
        var (one, other) = (JournalTransactions(shard: 0), JournalTransactions(shard: 1))
        let ids = [one.nextID(), one.nextID(), other.nextID(), other.nextID()]
        #expect(Set(ids).count == 4 && !ids.contains(0))
    }

    @Test func `nothing is committed from the first write of the oldest open transaction on`() {
        var transactions = JournalTransactions(shard: 0)
        for (id, position): (UInt64, CommitPosition) in [(1, 5), (2, 8), (1, 9)] {
            transactions.enter(id)
            #expect(transactions.addRecord(at: position) == id)
            #expect(transactions.markUncommitted() == position)
            transactions.leave()
        }
        #expect(transactions.committed == 4)
        transactions.didEnd(1)
        #expect(transactions.committed == 7)
        transactions.didEnd(2)
        #expect(transactions.committed == .max)
    }

    @Test func `a transaction that has only read holds nothing back`() {
        var transactions = JournalTransactions(shard: 0)
        transactions.enter(1)
        #expect(transactions.markUncommitted() == 0)
        #expect(transactions.committed == .max)
    }

    @Test func `a command in between leaves the outer transaction as it was`() {
        var transactions = JournalTransactions(shard: 0)
        transactions.enter(1)
        _ = transactions.addRecord(at: 3)
        let outer = transactions.enter(0)
        #expect(transactions.current == 0)
        transactions.leave(for: outer)
        _ = transactions.addRecord(at: 5)
        let range = transactions.leave()
        #expect(range.transaction == 1 && range.first == 3 && range.last == 5)
    }
}

@Suite struct `The changes for other nodes` {
    private func makeChanges() -> PendingChanges {
        PendingChanges(origin: 1, newestStamp: Immortal(Atomic<UInt64>(0)))
    }

    private func entry(bytes: Int) -> Entry {
        Entry(key: [], value: [UInt8](repeating: 0, count: bytes), stamp: Stamp(rawValue: 1))
    }

    @Test func `they leave in order, once they are committed`() {
        var pending = makeChanges()
        for position in 1...2 {
            pending.append(entry(bytes: position))
            pending.closeGroup(at: CommitPosition(position))
        }
        pending.append(entry(bytes: 3))
        #expect(pending.count == 3)
        #expect(pending.nextCommitted(through: 0) == nil)
        #expect(pending.nextCommitted(through: 9) == [entry(bytes: 1)])
        #expect(pending.nextCommitted(through: 9) == [entry(bytes: 2)])
        #expect(pending.nextCommitted(through: 9) == nil)
        #expect(pending.count == 1)
    }

    @Test func `a backlog lasts as long as its bytes wait`() {
        var pending = makeChanges()
        pending.append(entry(bytes: PendingChanges.unsafeBytesMax + 1))
        pending.closeGroup(at: 1)
        #expect(pending.isBacklogged)
        _ = pending.nextCommitted(through: 1)
        #expect(!pending.isBacklogged)
    }

    @Test func `a long record goes at once, and then only after an interval`() {
        var pending = makeChanges()
        let name = RecordName(table: 20, key: [1])
        pending.deferRecord(name, hash: 1, nowMs: 1000)
        #expect(pending.deferredDueMs == 1000)
        #expect(pending.takeDeferred(nowMs: 1000) == [name])
        pending.deferRecord(name, hash: 1, nowMs: 1001)
        #expect(pending.deferredDueMs == 1000 + PendingChanges.deferredIntervalMs)
        pending.forgetRecord(hash: 1)
        #expect(pending.deferred.isEmpty)
    }

    @Test func `a node that leaves its cluster has nothing more to send`() {
        var pending = makeChanges()
        pending.append(entry(bytes: 1))
        pending.closeGroup(at: 1)
        pending.deferRecord(RecordName(table: 20, key: [1]), hash: 1, nowMs: 0)
        pending.stopReplicating()
        #expect(!pending.isReplicating && pending.count == 0 && pending.deferred.isEmpty)
    }
}

@Suite struct `The catalog of tables` {
    private let name = Array("news".utf8)

    @Test func `a table that one shard adds has the same number on another`() {
        let registry = TableRegistry(seed: 1)
        var one = TableCatalog(registry, seed: 1)
        var other = TableCatalog(registry, seed: 1)
        let missing = other.number(of: name.bytes, in: .shared, adding: false)
        let added = one.number(of: name.bytes, in: .shared, adding: true)
        let found = other.numberOfSharedTable(named: name.bytes, adding: false)
        #expect(missing == nil && added != nil && found == added)
    }

    @Test func `a table that only subscribers name is held for a turn, and missing for readers`() {
        var catalog = TableCatalog(TableRegistry(seed: 1), seed: 1)
        let awaited = catalog.findOrAwaitTable(named: name.bytes, for: .address(1))
        let read = catalog.number(of: name.bytes, in: .shared, adding: false)
        let held = catalog.heldTables
        #expect(read == nil && held.count == 1 && held.first == awaited)
        catalog.releaseHeldTables()
        let left = catalog.heldTables
        #expect(left == [])
    }

    @Test func `new settings are reported until they are applied`() {
        let registry = TableRegistry(seed: 1)
        var catalog = TableCatalog(registry, seed: 1)
        registry.setDefaultRules(registry.inherited, notifiesAnyway: true)
        let before = catalog.hasNewSettings
        let former = catalog.applyNewSettings()
        let after = catalog.hasNewSettings
        #expect(before && former == 0 && !after)
    }
}

@Suite struct `The upkeep of a keyspace` {
    @Test func `metrics are measured after a write, during upkeep, and when they are old`() {
        var upkeep = Upkeep()
        #expect(upkeep.didRun(hasMore: false, hasChanges: false, position: 0) == true)
        #expect(upkeep.didRun(hasMore: false, hasChanges: false, position: 0) == false)
        #expect(upkeep.didRun(hasMore: false, hasChanges: false, position: 1) == true)
        #expect(upkeep.didRun(hasMore: true, hasChanges: false, position: 1) == true)
        #expect(upkeep.didRun(hasMore: false, hasChanges: false, position: 1) == true)
        #expect(upkeep.didRun(hasMore: false, hasChanges: false, position: 1) == false)
        upkeep.invalidateMetrics()
        #expect(upkeep.didRun(hasMore: false, hasChanges: false, position: 1) == true)
    }
}

@Suite struct `The watchers of changes` {
    @Test func `blocked consumers are watched until no client is blocked`() {
        var watchers = ChangeWatchers()
        watchers.clientDidBlock(isConsumer: true)
        watchers.clientDidBlock(isConsumer: false)
        watchers.reviewBlockedClients(areLeft: true)
        #expect(watchers.hasBlockedConsumers)
        watchers.reviewBlockedClients(areLeft: false)
        #expect(!watchers.hasBlockedConsumers)
    }
}
