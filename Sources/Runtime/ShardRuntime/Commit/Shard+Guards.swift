import Cluster
public import HTTPAPI
public import Keyspace
import Pools
import Safety
public import Storage
import Wire

/// Why the change of a guard was not acknowledged.
public enum GuardFailure: Error {
    /// Nothing was changed.
    case noMajority
    case refused(RequestRefusal)
    /// The change may hold all the same.
    case unconfirmed
    case diskFailed

    /// The reply over HTTP.
    public var refusal: RequestRefusal {
        let message: StaticString
        switch self {
        case .refused(let refusal): return refusal
        case .noMajority: message = Shard.noMajority
        case .unconfirmed: message = Shard.unconfirmed
        case .diskFailed: message = "The disk failed: this change may or may not have been applied"
        }
        return RequestRefusal(status: .serviceUnavailable, message: ErrorText(message))
    }

    fileprivate static var busy: Self {
        .refused(RequestRefusal(status: .serviceUnavailable, message: .tooBusy))
    }

    fileprivate init(_ outcome: Outcome) {
        let message = unsafe outcome.error ?? .tooBusy
        self = .refused(RequestRefusal(status: outcome.status, message: message))
    }

    fileprivate init(_ failure: StrongRequest.Failure, on shard: inout Shard) {
        switch failure {
        case .noMajority, .stalled(mayTakeEffect: false): self = .noMajority
        case .unconfirmed, .stalled(mayTakeEffect: true): self = .unconfirmed
        default: self.init(shard.outcome(of: failure))
        }
    }
}

/// What the change of a guard finds.
public struct StoredGuard {
    /// The value of its record; nil: there is none.
    public let value: [UInt8]?
    /// Other guards that are being changed together with it. The store does not show that yet.
    public let drafted: Set<RecordName>
}

/// Changes guards: the records that decide who may see, get or change entries. A single node syncs
/// them. A cluster agrees on them in the strong log, and so in one order with the entries.
extension Shard {
    /// Decides on the record's shard. In a cluster it may run again, so it must change nothing.
    public typealias GuardDecision<Value> = (inout Shard, StoredGuard) -> (GuardUpdate, Value)

    /// Writes what `decide` makes of a guard. `then` runs on this shard, once the change is safe and
    /// in effect on this node. Only with `usesReserve` may it take the memory that is kept for the
    /// admin.
    public mutating func changeGuard<Value>(
        _ name: RecordName, by author: Caller?, usesReserve: Bool,
        decide: @escaping GuardDecision<Value>,
        then: @escaping (inout Shard, Result<Value, GuardFailure>) -> Void
    ) {
        let finish = {
            [home = shardIndex] (shard: inout Shard, result: Result<Value, GuardFailure>) in
            shard.runLater(onShard: home) { shard in
                shard.applyNewGuards()
                then(&shard, result)
            }
        }
        runOnShard(of: name) { shard in
            if shard.store.isInCluster {
                return shard.proposeGuard(
                    name, by: author, usesReserve: usesReserve, decide: decide, then: finish)
            }
            if let author, shard.store.isRevoked(author) {
                return finish(&shard, .failure(GuardFailure(Outcome.revoked)))
            }
            let stored = StoredGuard(value: shard.store.value(of: name), drafted: [])
            let (update, value) = decide(&shard, stored)
            shard.store.beginWrites(by: author ?? .admin)
            // A hook is as safe as `--fsync` says. Browsers are tied to the key of Web Push.
            let needsSync = name.table != ReservedTable.hooks || name.key == HookRecord.pushKey.key
            shard.storeGuardHere(name, update, usesReserve: usesReserve, needsSync: needsSync) {
                shard, written, failure in
                // After an error of the disk, the next start may find the record.
                if let written { shard.applyStoredGuard(name, writtenAt: written.stamp) }
                finish(&shard, failure.map { .failure($0) } ?? .success(value))
            }
        }
    }

    /// Stores a revocation that the caller has put into effect. It needs no majority to hold here,
    /// and to spread as a plain write does. But `then` gets a failure unless the cluster has agreed.
    /// `update` runs on the record's shard, in one step with the write.
    public mutating func storeRevocation(
        key: [UInt8], usesReserve: Bool, update: @escaping (inout Shard) -> GuardUpdate,
        then: @escaping (inout Shard, GuardFailure?) -> Void
    ) {
        let name = RecordName(table: ReservedTable.logins, key: key)
        let finish = { [home = shardIndex] (shard: inout Shard, failure: GuardFailure?) in
            shard.run(onShard: home) { then(&$0, failure) }
        }
        runOnShard(of: name) { shard in
            let update = update(&shard)
            // The majority syncs it. A second sync would only delay theirs.
            let isInCluster = shard.store.isInCluster
            shard.storeGuardHere(name, update, usesReserve: usesReserve, needsSync: !isInCluster) {
                shard, written, failure in
                guard failure == nil, isInCluster, let written else {
                    return finish(&shard, failure)
                }
                shard.proposeRevocation(written) { shard, isAgreed in
                    if isAgreed { return finish(&shard, nil) }
                    shard.whenSafe(needsSync: true) { finish(&$0, $1 ?? .unconfirmed) }
                }
            }
        }
    }

    // MARK: On this node

    /// `then` gets the record if it was written, once it is safe or can't become so.
    private mutating func storeGuardHere(
        _ name: RecordName, _ update: GuardUpdate, usesReserve: Bool, needsSync: Bool,
        then: @escaping (inout Shard, _ written: Entry?, GuardFailure?) -> Void
    ) {
        // The reservation is dropped at once. It shows that the reply will find a slot.
        guard replySlots.reserveOrSpare(for: .request) != nil else {
            return then(&self, nil, .busy)
        }
        let before = store.keyspace.position
        if let failure = write(update, to: name, usesReserve: usesReserve) {
            return then(&self, nil, failure)
        }
        let written = store.keyspace.position > before ? store.replicationEntry(of: name) : nil
        whenSafe(needsSync: needsSync) { then(&$0, written, $1) }
    }

    /// Calls `then` once this shard's writes so far are safe, or can't become so.
    private mutating func whenSafe(
        needsSync: Bool, then: @escaping (inout Shard, GuardFailure?) -> Void
    ) {
        guard let slot = replySlots.reserveOrSpare(for: .request) else { return then(&self, .busy) }
        let ticket = mail.pending.makeTicket(in: slot) {
            then(&$0, $1.status == .ok ? nil : .diskFailed)
        }
        let outcome = Outcome(
            status: .ok, body: .none, position: store.keyspace.position, needsSync: needsSync)
        unsafe postOutcome(outcome, to: shardIndex, ticket: ticket)
    }

    private mutating func write(_ update: GuardUpdate, to name: RecordName, usesReserve: Bool)
        -> GuardFailure?
    {
        let status: Reply.Status
        switch update {
        case .keep: return nil
        case .delete: status = store.writeInternalRecord(name, nil)
        case .put(let value, let expiry, let owner):
            status = store.writeInternalRecord(
                name, value, of: owner, expiry: expiry, sparesReserve: !usesReserve)
        }
        // The writer may be the admin, although a user gets the reply.
        if status == .outOfMemory { return GuardFailure(Outcome.outOfMemory) }
        return status.isStored ? nil : GuardFailure(refusalOutcome(for: status))
    }

    /// Applies the record as it is now, because a later change may have replaced the written one.
    private mutating func applyStoredGuard(_ name: RecordName, writtenAt stamp: Stamp) {
        applyInternalRecord(
            name, value: store.value(of: name), at: store.stamp(of: name) ?? stamp)
        sendArrivedAccountsToService()
    }

    // MARK: In a cluster

    private mutating func proposeGuard<Value>(
        _ name: RecordName, by author: Caller?, usesReserve: Bool,
        decide: @escaping GuardDecision<Value>,
        then: @escaping (inout Shard, Result<Value, GuardFailure>) -> Void
    ) {
        if let refusal = guardRefusal { return then(&self, .failure(refusal)) }
        var decision = Result<(update: GuardUpdate, value: Value), GuardFailure>.failure(.busy)
        let request = StrongRequest([name], writes: true) { shard in
            invariant(shard.store.isDrafting, "a guard is written before the cluster has agreed")
            shard.store.beginWrites(by: author ?? .admin)
            let result = decision.flatMap { update, value -> Result<Value, GuardFailure> in
                let failure = shard.write(update, to: name, usesReserve: usesReserve)
                return failure.map { .failure($0) } ?? .success(value)
            }
            return { then(&$0, result) }
        } fail: { shard, failure in
            let failure = GuardFailure(failure, on: &shard)
            then(&shard, .failure(failure))
        }
        request.prepare = { shard, draft in
            let stored = shard.storedGuard(name, in: draft)
            let (update, value) = decide(&shard, stored)
            decision = .success((update, value))
            // The merge of a committed record cannot be refused.
            guard case .put(let new, _, _) = update, new.count > stored.value?.count ?? 0,
                !shard.store.keyspace.hasInternalCapacity(
                    for: new.count + draft.bytes, sparingReserve: !usesReserve)
            else { return }
            decision = .failure(GuardFailure(Outcome.outOfMemory))
        }
        request.author = author
        let tenant = author.map { Tenant($0) } ?? .backend
        proposeStrongRequest(request, bytes: name.key.count, for: tenant, on: shardIndex)
    }

    private mutating func storedGuard(_ name: RecordName, in draft: Draft) -> StoredGuard {
        store.enter(draft.records)
        defer { store.leave(draft.records) }
        return StoredGuard(value: store.value(of: name), drafted: draft.records.names)
    }

    /// The record keeps its stamp, so a node that has it already does not apply it twice.
    private mutating func proposeRevocation(
        _ written: Entry, then: @escaping (inout Shard, _ isAgreed: Bool) -> Void
    ) {
        guard store.isInCluster, guardRefusal == nil else { return then(&self, false) }
        let request = StrongRequest { shard in
            shard.currentDraft?.add([written])
            return { then(&$0, true) }
        } fail: { shard, _ in
            then(&shard, false)
        }
        request.isPatient = true
        proposeStrongRequest(request, bytes: written.value.count, for: .backend, on: shardIndex)
    }

    /// Why this node can't propose a guard now.
    private var guardRefusal: GuardFailure? {
        mutating get {
            if let block = peers.leaseWaiters.block, block.refusesAll || block == .diskFull {
                return GuardFailure(Outcome.refused(block))
            }
            return mayProposeMore ? nil : .busy
        }
    }
}
