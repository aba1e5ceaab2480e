import Accounts
package import Identity
package import Keyspace
import Safety
import Storage
import Wire

/// The counts behind `/usage` and `/usage/stats`. A user's history is an internal record.
extension Shard {
    /// Users whose counts are sent to their records in one turn.
    private static var savedPerTurn: Int { 64 }
    /// The node can't know that an application's user has gone. So their history ends this long
    /// after its last change, as a revocation does by default.
    private static var applicationHistoryMs: Int64 { 30 * 24 * 3_600_000 }

    /// Counts a `/v1` request on the key's shard.
    mutating func countUsage(of work: TableWork, outcome: Outcome) {
        var counts = UsageCounts()
        switch (outcome.status.rawValue < 400, work.kind) {
        case (false, _): counts.failures = 1
        case (true, .put):
            counts.writes = 1
            counts.bytesIn = unsafe UInt64(work.value.count)
        case (true, .delete): counts.deletes = 1
        case (true, _):
            counts.reads = 1
            if case .value(let record) = outcome.body {
                counts.bytesOut = unsafe UInt64(record.valueCount)
            } else if case .json(let value) = outcome.body {
                counts.bytesOut = UInt64(value.count)
            }
        }
        countUsage(counts, of: work.caller.principal.rawValue)
    }

    /// Counts a request of `/v1` that goes to no key's shard: a list, a stream, or one that is refused.
    package mutating func countUsage(by caller: Caller, isServed: Bool) {
        guard caller.isSignedIn else { return }
        countUsage(
            isServed ? UsageCounts(reads: 1) : UsageCounts(failures: 1),
            of: caller.principal.rawValue)
    }

    package mutating func countUsage(_ counts: UsageCounts, of owner: UInt32) {
        let isFull = accounts.usage.add(counts, of: owner, on: shardIndex)
        if isFull {
            accounts.usageDueMs = turn.nowMs
        } else if accounts.usageDueMs == nil {
            accounts.usageDueMs = turn.nowMs + UsageCounters.savedEveryMs
        }
    }

    // MARK: Keeping

    /// Sends the shard's counts to their records, when that is due.
    @inline(__always)
    mutating func saveUsageIfDue() {
        guard let due = accounts.usageDueMs, turn.nowMs >= due, !isLoading else { return }
        let isMore = saveUsageBatch(limit: Self.savedPerTurn)
        accounts.usageDueMs = isMore ? turn.nowMs + 1 : nil
    }

    /// Saves the counts of at most `limit` users. Returns whether more may be left.
    @inline(never)
    private mutating func saveUsageBatch(limit: Int) -> Bool {
        // The database's thread takes the counts by itself.
        guard accounts.database == nil else { return false }
        let taken = accounts.usage.takeCounts(from: shardIndex, limit: limit)
        for (owner, counts) in taken {
            accounts.usage.countSaveInFlight()
            if submitUsage(counts, of: owner) { continue }
            _ = accounts.usage.finishSaveAndCheckIfLast()
            _ = accounts.usage.add(counts, of: owner, on: shardIndex)
        }
        return taken.count == limit
    }

    private mutating func submitUsage(_ counts: UsageCounts, of owner: UInt32) -> Bool {
        let id = Array(store.owners.identifier(of: owner).text.utf8)
        let expires = ApplicationClaims.isUserName(store.owners.name(of: owner))
        let text = counts.encoded
        let submission = unsafe withWork(
            .addUse, as: .forUser, in: ReservedTable.usage, key: id, value: text.bytes
        ) { shard, work in
            work.ttlMs = expires ? Self.applicationHistoryMs : 0
            return unsafe shard.submitWork(
                work,
                ticket: { $0.mail.pending.makeTicket(in: $1) { shard, _ in shard.didSaveUsage() } })
        }
        switch submission {
        case .done: didSaveUsage()
        case .pending: break
        case .busy: return false
        }
        return true
    }

    /// Called when counts have been added to their usage record.
    private mutating func didSaveUsage() {
        if accounts.usage.finishSaveAndCheckIfLast(), acceptsNoMoreRequests {
            nodeState.wakeAllShards()
        }
    }

    /// Saves all counts when the shard drains. The shards wait for each other until the counts are
    /// stored.
    mutating func flushUsageAtShutdown() {
        if !isLoading { _ = saveUsageBatch(limit: .max) }
        accounts.usageDueMs = nil
        accounts.usage.markShardClosed()
        nodeState.wakeAllShards()
    }

    /// Stores when each key was last used: once an hour, and only if the key still exists.
    mutating func saveAPIKeyLastUseTimes() {
        // In a cluster this write could overtake a deletion on another node, and bring the key back.
        if store.isInCluster { return }
        guard accounts.database == nil else { return }
        for key in accounts.keyRing.takeUnsaved(limit: 64) {
            putInternalRecord(
                key: Array(key.id.text.utf8), value: key.encoded, in: ReservedTable.apiKeys,
                onlyOld: true)
        }
    }

    /// Adds counts to a usage record. Runs on the record's shard.
    mutating func addToUsageRecord(_ work: TableWork, command requested: Command) -> Outcome {
        var command = requested
        guard let counts = unsafe UsageCounts(encoded: Array(work.value)) else {
            return .error(.badRequest, "The usage counts are not valid")
        }
        var history = unsafe usageHistory(at: command.key)
        history.add(counts, atMs: UInt64(turn.wallMs))
        return unsafe history.encoded.withUnsafeBytes { text in
            unsafe command.value = Value(.json, text)
            let result = unsafe executeCommand(command)
            return Outcome(status: result.status, body: .none, position: result.position)
        }
    }

    private mutating func usageHistory(at key: Key) -> UsageHistory {
        unsafe store.keyspace.get(key, at: turn.wallMs).flatMap {
            unsafe UsageHistory(encoded: Array($0.value))
        } ?? UsageHistory()
    }

    // MARK: Showing

    /// Returns the stored history plus the unsaved counts. Runs on the record's shard.
    mutating func readUsage(_ work: TableWork, key: Key) -> Outcome {
        var history = unsafe usageHistory(at: key)
        var extras = ReplyExtras(noStore: true)
        if let id = unsafe Identifier(work.key.bytes),
            let owner = store.owners.number(adding: id, name: RawSpan())
        {
            extras.quotaOwner = owner
            let unsaved = accounts.usage.unsavedCounts(of: owner)
            if unsaved.requests > 0 { history.add(unsaved, atMs: UInt64(turn.wallMs)) }
        }
        let text = history.publicJSON(Self.usageView(for: work.form), atMs: UInt64(turn.wallMs))
        var writer = requestScratch
        writer.write(text.bytes)
        return unsafe Outcome(
            status: .ok, body: .json(UnsafeRawBufferPointer(writer.written)), extras: extras)
    }

    /// The view of a usage history that a form of work asks for.
    package static func usageView(for form: TableWork.Form) -> UsageHistory.View {
        switch form {
        case .usageByDay: .days
        case .usageTotals: .totals
        case .usageByHour, .record, .value, .position, .log, .total, .entries: .hours
        }
    }
}
