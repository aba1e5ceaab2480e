import Buffers
import HTTPAPI
package import Keyspace
package import Pools
import Safety
import Storage
import Wire

/// Carries out work on a key of this shard, whichever protocol or node has asked for it.
extension Shard {
    /// Carries out work on a key of this shard. The outcome is valid until the next work. If it
    /// says `mustWait`, the caller passes the work to `queueUntilMemoryIsFree`. A published message
    /// that `hasWaited` for its turn does not wait for its topic again.
    package mutating func runWork(
        _ work: TableWork, for payer: Tenant? = nil, hasWaited: Bool = false
    )
        -> Outcome
    {
        if store.isRevoked(work.caller) { return .revoked }
        if unsafe followsWaitingWrite(work) { return .later }
        let tenant = payer ?? Tenant(work.caller)
        var outcome = unsafe executeWork(work, for: tenant, hasWaited: hasWaited)
        outcome.table = work.table
        outcome.tenant = tenant
        if work.needsSync { outcome.needsSync = true }
        if work.kind != .get {
            // A client that repeats a write takes these for the sign that its first attempt is
            // stored, so they wait for the journal as the first reply does.
            if outcome.status == .notFound || outcome.status == .preconditionFailed {
                outcome.position = store.keyspace.position
            }
            announceKeyChangesIfAny()
            if store.limits.quota != nil {
                if work.caller.isBackend {
                    markOwnerAsBackend(work.caller.principal)
                } else {
                    outcome.extras.quotaOwner = work.caller.principal.rawValue
                }
            }
        }
        if work.form == .value { unsafe convertToKVReply(&outcome, of: work) }
        if unsafe outcome.renderedRecord?.1.mayBeLongText == true {
            unsafe renderLongRecord(&outcome, of: work)
        }
        if work.form == .value, !work.isDraft, !outcome.mustWait {
            unsafe countUsage(of: work, outcome: outcome)
        }
        return outcome
    }

    @inline(always)
    private mutating func executeWork(_ work: TableWork, for tenant: Tenant, hasWaited: Bool)
        -> Outcome
    {
        let key = unsafe Key(work.table, work.key, hash: work.hash)
        if work.kind == .get {
            return unsafe work.form.rawValue <= TableWork.Form.value.rawValue
                ? readRecord(work, key: key) : readSpecialForm(work, key: key, for: tenant)
        }
        if store.isInCluster, let refusal = unsafe clusterRefusal(of: work, key: key) {
            return refusal
        }
        store.beginWrites(by: work.caller)
        if work.kind.rawValue >= TableWork.Kind.logStep.rawValue {
            if work.kind == .logStep { return unsafe runLogStep(work, key: key, for: tenant) }
            if work.kind == .mark { return unsafe EntryWork.mark(work, key: key, on: &self) }
            if work.kind == .deleteEntry {
                return unsafe EntryWork.deleteEntry(work, key: key, on: &self)
            }
            if let refusal = unsafe readRefusal(
                work, record: store.keyspace.get(key, at: turn.wallMs))
            {
                return refusal
            }
            let count =
                work.form == .total
                ? 0
                : unsafe store.events.interest.subscriberCount(
                    in: work.table, hash: work.hash, key: work.key.bytes)
            return unsafe Outcome(status: .ok, body: .count(count + work.subscribersCounted))
        }

        // The reply contains the record, so there must be memory for it before anything is written.
        if work.valueCount > ReplyMemory.inlineBytesMax,
            !clientMemory.admitsReply(toRequestBytes: work.valueCount, for: Tenant(work.caller))
        {
            replyMemory.signalMemoryPressure()
            return .error(.serviceUnavailable, Outcome.outOfClientMemory)
        }
        let hasPrecondition = unsafe work.ifMatch != nil || work.ifNoneMatch != nil
        // The keyspace checks the owner of a record that it replaces.
        let needsRecord = work.kind != .put || hasPrecondition
        let record = unsafe needsRecord ? store.keyspace.get(key, at: turn.wallMs) : nil
        let access = store.writeAccess(to: work.table, for: work.caller)
        if let refusal = unsafe writeAccessRefusal(work, record: record, access: access) {
            return refusal
        }
        if work.kind == .append, let repeated = unsafe outcomeOfRepeatedAppend(work) {
            return repeated
        }
        if hasPrecondition, let refusal = unsafe preconditionRefusal(work, record: record) {
            return refusal
        }
        if store.isThrottled(work.caller), work.grows, !work.isDraft { return Self.throttled }
        var command = unsafe Command(
            .put, key, by: work.caller.principal,
            writableOwners: access.writableOwners(
                at: work.key.bytes, deletes: work.kind == .delete),
            value: work.form == .record
                ? Value(.json, work.value)
                : Value(.bytes, work.value, contentType: work.contentType))
        if work.ttlMs > 0 { command.expiry = .at(turn.wallMs + work.ttlMs) }
        command.sparesReserve = work.caller.rights.contains(.sparesReserve)
        switch work.kind {
        case .publish:
            return unsafe streamServer.publish(work, isJSON: true, hasWaited: hasWaited, on: &self)
        case .check: return Outcome(status: .ok, body: .none)
        case .get, .put, .logStep, .subscribers, .deleteEntry, .mark: break
        case .addUse: return unsafe addToUsageRecord(work, command: command)
        case .append: return unsafe appendToLog(work, command: command, record: record)
        case .delete: command.kind = .delete
        case .patch:
            guard let record = unsafe record else { return .keyNotFound }
            // The reply contains the whole value, not only what the patch changes.
            if let refusal = unsafe readRefusal(work, record: record) { return refusal }
            guard unsafe hasMemoryToPatch(record, for: work, of: tenant) else { return .later }
            command.expiry = work.ttlMs > 0 ? command.expiry : .keep
            return unsafe patchRecord(command, record: record, patch: work.value.bytes)
        }
        return unsafe executeCommand(command)
    }

    @inline(never)
    private mutating func clusterRefusal(of work: TableWork, key: Key) -> Outcome? {
        // It was sent as a plain write. Its client's later writes may have been agreed meanwhile.
        if work.changesRecord, !work.isDraft, store.isOrdered(work.table) {
            return refusalOutcome(for: .needsMajority)
        }
        guard work.kind.failsWithoutRecord, unsafe store.keyspace.get(key, at: turn.wallMs) == nil,
            // Others must not learn which keys exist.
            unsafe EntryWork.accessRefusal(of: work, record: nil, on: &self) == nil
        else { return nil }
        return refusalOfBlindDeletion
    }

    @inline(never)
    private mutating func readSpecialForm(_ work: TableWork, key: Key, for tenant: Tenant)
        -> Outcome
    {
        switch work.form {
        case .position: unsafe readWithLogOffset(work, key: key)
        case .log: unsafe runLogStep(work, key: key, for: tenant)
        case .entries: unsafe EntryWork.readPage(work, key: key, for: tenant, on: &self)
        default: unsafe readUsage(work, key: key)
        }
    }

    private mutating func readRecord(_ work: TableWork, key: Key) -> Outcome {
        let stored = unsafe store.keyspace.get(key, at: turn.wallMs)
        if let refusal = unsafe readRefusal(work, record: stored) { return refusal }
        guard let record = unsafe stored else { return .keyNotFound }
        // Non-public data is never compressed. The compressed length would reveal how much of it
        // matches data that an attacker has placed beside it.
        let isCompressible =
            unsafe record.valueCount >= ReplyMemory.inlineBytesMax
            && store.isVisible(record, to: .nobody)
        if let field = unsafe work.ifNoneMatch {
            guard
                let matches = unsafe EntityTag.matches(
                    field.bytes, version: record.version, stamp: record.stamp)
            else { return Self.malformedTag }
            if matches {
                var same = unsafe Outcome(
                    status: .notModified, body: .none, tag: (record.version, record.stamp))
                same.extras.isCompressible = isCompressible
                unsafe same.extras.heldCoding = EntityTag.cachedCoding(
                    field.bytes, version: record.version, stamp: record.stamp)
                return same
            }
        }
        var found = unsafe Outcome.record(.ok, record)
        found.isInbox = unsafe store.isInbox(record, in: work.table)
        found.extras.isCompressible = isCompressible
        if unsafe store.commitPoint.mustDelayReply(revealing: record) {
            found.position = store.keyspace.position
        }
        return found
    }

    /// Why the client may not read the key; nil if it may.
    @inline(__always)
    mutating func readRefusal(_ work: TableWork, record: Record?) -> Outcome? {
        let access = store.readAccess(to: work.table, for: work.caller)
        if access.reach == .all { return nil }
        let isOpen =
            unsafe record.map { unsafe access.permits($0) }
            ?? (unsafe access.mayDiscover(work.key.bytes))
        return unsafe isOpen ? nil : readDeniedOutcome(work, record: record)
    }

    @inline(never)
    private mutating func readDeniedOutcome(_ work: TableWork, record: Record?) -> Outcome {
        let rules = store.rules(of: work.table)
        if rules.read == .open {
            return unsafe .error(
                work.caller.isSignedIn ? .forbidden : .unauthorized,
                record?.owner.isPartOfNode == true
                    ? "The node wrote this record: only the admin and backends see it until the table has a read rule"
                    : "This record was imported, or written over RESP by the admin or without a login: only the admin sees it here until the table has a read rule"
            )
        }
        guard work.caller.isSignedIn else {
            return .error(
                .unauthorized,
                "This table is not public: send Authorization: Bearer TOKEN, from POST /auth/NAME or, if its rule is granted, one whose read list names the key"
            )
        }
        return .error(.forbidden, Store.readRefusalReason(under: rules, for: work.caller))
    }

    package static var notOwner: StaticString {
        "Another user owns this record: only its owner and the admin may change it"
    }

    static var throttled: Outcome {
        var outcome = Outcome.error(
            .serviceUnavailable,
            "Writes arrive faster than snapshots can compact the journal: try again")
        outcome.extras.retryAfterS = 1
        return outcome
    }

    private static var malformedTag: Outcome {
        .error(
            .badRequest,
            "If-Match and If-None-Match take an ETag from a reply, a \"version\" in double quotes, or *"
        )
    }

    /// Why the client may not write the key; nil if it may.
    mutating func writeAccessRefusal(_ work: TableWork, record: Record?) -> Outcome? {
        unsafe writeAccessRefusal(
            work, record: record, access: store.writeAccess(to: work.table, for: work.caller))
    }

    @inline(always)
    private mutating func writeAccessRefusal(
        _ work: TableWork, record: Record?, access: Access
    ) -> Outcome? {
        guard
            unsafe access.writableOwners(at: work.key.bytes, deletes: work.kind == .delete)
                != .nothing
        else {
            return .error(
                .forbidden,
                Store.writeRefusalReason(under: store.rules(of: work.table), for: work.caller))
        }
        if let record = unsafe record, unsafe !access.permits(record) {
            return .error(.unauthorized, Self.notOwner)
        }
        return nil
    }

    /// Why a precondition refuses a write; nil if all hold.
    private mutating func preconditionRefusal(_ work: TableWork, record: Record?) -> Outcome? {
        if let field = unsafe work.ifMatch {
            guard
                let matches = unsafe Self.matchesETag(
                    field.bytes, record: record, allowsWeak: false)
            else {
                return Self.malformedTag
            }
            guard let record = unsafe record else {
                return work.kind == .put
                    ? .error(.preconditionFailed, "There is no such record") : .keyNotFound
            }
            if !matches { return unsafe preconditionFailed(work, record: record) }
        }
        if let field = unsafe work.ifNoneMatch {
            guard
                let matches = unsafe Self.matchesETag(field.bytes, record: record, allowsWeak: true)
            else {
                return Self.malformedTag
            }
            if matches, let record = unsafe record {
                return unsafe preconditionFailed(work, record: record)
            }
        }
        return nil
    }

    /// Whether a condition field matches the record. Nil if the field is malformed, even if there
    /// is no record: a malformed condition must not let a write pass.
    private static func matchesETag(_ field: RawSpan, record: Record?, allowsWeak: Bool) -> Bool? {
        unsafe EntityTag.matches(
            field, version: record?.version ?? 0, stamp: record?.stamp ?? Stamp(rawValue: 0),
            allowsWeak: allowsWeak)
    }

    /// The reply contains the present record if the client may read it.
    mutating func preconditionFailed(_ work: TableWork, record: Record) -> Outcome {
        guard unsafe store.isVisible(record, to: work.caller) else {
            return .error(.preconditionFailed, "The record does not meet the precondition")
        }
        var outcome = unsafe Outcome.record(.preconditionFailed, record)
        outcome.isInbox = unsafe store.isInbox(record, in: work.table)
        return outcome
    }

    private mutating func patchRecord(
        _ command: consuming Command, record: Record, patch: RawSpan
    ) -> Outcome {
        guard patch.count <= JSONMergePatch.patchBytesMax else {
            return .error(
                .contentTooLarge, "A patch may have at most 1 MiB: apply it in parts, or use PUT")
        }
        if unsafe record.kind == .hash { return unsafe patchHashFields(command, with: patch) }
        guard unsafe record.kind == .json, unsafe JSONKind(of: record.value.bytes) == .object else {
            return .error(
                .conflict, "The value is not an object, so it can't be patched: replace it with PUT"
            )
        }
        if unsafe record.mayBeLongText { unsafe replyMemory.chargeRenderBudget(record.valueCount) }
        let bytesMax = unsafe JSONMergePatch.resultBytesMax(
            patch: patch, target: record.value.bytes)
        return unsafe withUnsafeTemporaryAllocation(byteCount: bytesMax, alignment: 8) {
            [command] buffer in
            unsafe applyMergePatch(patch, to: record, command: command, buffer: buffer)
        }
    }

    private mutating func applyMergePatch(
        _ patch: RawSpan, to record: Record, command: consuming Command,
        buffer: UnsafeMutableRawBufferPointer
    ) -> Outcome {
        let hashing = store.keyspace.hasher
        switch unsafe JSONMergePatch.apply(
            patch, to: record.value.bytes, into: buffer, hash: { hashing.hash($0, $1) })
        {
        case .merged(let count):
            guard count <= store.limits.valueBytesMax else {
                return .error(
                    .contentTooLarge, "The patched value would be longer than --max-value allows")
            }
            unsafe command.value = Value(.json, UnsafeRawBufferPointer(rebasing: buffer[..<count]))
            var result = unsafe executeCommand(command)
            if result.status == .created { result.status = .ok }
            return result
        case .tooLarge: return refusalOutcome(for: .tooLarge)
        case .tooManyMembers:
            return .error(
                .contentTooLarge, "A patch may have at most 32768 fields: apply it in parts")
        case .tooManyTargetMembers:
            return .error(
                .contentTooLarge,
                "The objects that a patch changes may have at most 100000 fields together: replace the value with PUT"
            )
        case .tooManyEscapes:
            return .error(
                .contentTooLarge,
                "The field names of a patch and of the objects that it changes may have at most 250000 escapes: replace the value with PUT"
            )
        case .invalidPatch(let offset, let reason):
            return Outcome(status: .badRequest, body: .notJSON(offset, reason))
        case .invalidTarget:
            return .error(
                .conflict, "The value is not an object, so it can't be patched: replace it with PUT"
            )
        }
    }

    /// Runs a command on a key of this shard, without checking the table's rules.
    @unsafe mutating func executeCommand(_ command: borrowing Command) -> Outcome {
        let reply = unsafe store.execute(command)
        switch reply.status {
        case .created, .updated, .found:
            guard let record = unsafe reply.record else { return .keyNotFound }
            // Every PUT answers 201, whether the key is new or not.
            var result = unsafe Outcome.record(.created, record)
            result.position = reply.position
            result.needsSync = unsafe command.key.table < ReservedTable.count
            return result
        case .deleted:
            return Outcome(
                status: .ok, body: .text("{\"message\":\"Deleted locally\"}"),
                position: reply.position)
        // The node writes its own records as the admin, also when a user has caused them.
        case .outOfMemory where unsafe command.key.table < ReservedTable.count: return .outOfMemory
        default:
            guard reply.status == .conditionFailed, let record = unsafe reply.record else {
                return refusalOutcome(for: reply.status)
            }
            return unsafe .record(.preconditionFailed, record)
        }
    }

    @inline(never)
    package mutating func refusalOutcome(for status: Reply.Status) -> Outcome {
        switch status {
        case .created, .updated, .found, .deleted, .missing: return .keyNotFound
        case .notOwner:
            return .error(.unauthorized, Self.notOwner)
        case .conditionFailed: return .error(.preconditionFailed, "There is no such record")
        case .outOfMemory: return memoryRefusal(for: store.keyspace.writer)
        case .overQuota:
            let owner = store.owners.name(of: store.counts.ownerOverQuota.rawValue)
            return unsafe Outcome(
                status: .insufficientStorage, body: .overQuota(owner.unsafeBuffer))
        case .tooLarge, .grownTooLarge:
            return .error(
                .contentTooLarge, "The key or the value is too long: see --max-value")
        case .unwritable: return store.journalRefusal
        case .needsMajority:
            return .error(
                .serviceUnavailable,
                "The table has just become ordered, so nothing was changed: try again")
        case .notOrdered:
            return .error(
                .serviceUnavailable,
                "The table is not ordered yet, so nothing was changed: try again")
        case .eventualTable: return .error(.conflict, Self.logInEventualTable)
        }
    }
}
