package import Identity
package import Keyspace
import Machine
import Options
import Safety
import Storage

/// Writes the node's internal records. Like a user's record, each goes to the shard of its key.
extension Shard {
    /// Stores a user's name for the next start of the node. The user's token may have been signed
    /// elsewhere, so that there is no account here. Nobody waits for this write.
    package mutating func storeOwnerName(id: Identifier, name: [UInt8]) {
        var key: [UInt8] = []
        id.append(to: &key)
        // A name has no characters that JSON escapes.
        let value = [UInt8(ascii: "\"")] + name + [UInt8(ascii: "\"")]
        putInternalRecord(key: key, value: value, in: ReservedTable.owners, onlyNew: true)
    }

    /// Marks a backend that writes, once. Only a node with a quota needs that.
    @inline(never)
    mutating func markOwnerAsBackend(_ owner: RecordOwner) {
        guard let quota = store.limits.quota, quota.usage(of: owner) != nil,
            !quota.isBackend(owner), store.owners.keep(owner)
        else { return }
        quota.markBackend(owner)
        store.owners.keepForever(owner)
        let key = Quota.recordKey(ofBackend: store.owners.identifier(of: owner.rawValue))
        runLater(onShard: shardIndex) {
            $0.putInternalRecord(key: key, value: Array("true".utf8), in: ReservedTable.owners)
        }
    }

    /// Writes an internal record; see `submitWork(_:then:)`. Only settings and records with
    /// `usesReserve` may take the memory that is kept for the admin.
    ///
    /// Writes from different shards arrive in any order. If several shards build a value from
    /// earlier ones, use `updateInternalRecord`.
    package mutating func putInternalRecord(
        key: [UInt8], value: [UInt8], in table: TableNumber, onlyNew: Bool = false,
        onlyOld: Bool = false, ttlMs: Int64 = 0, usesReserve: Bool = false,
        then: ((inout Shard, WorkReply?) -> Void)? = nil
    ) {
        let any: StaticString = "*"
        let caller: Caller = usesReserve || table == ReservedTable.settings ? .admin : .forUser
        unsafe withWork(.put, as: caller, in: table, key: key, value: value.bytes) { shard, work in
            work.ttlMs = ttlMs
            if onlyOld { unsafe work.ifMatch = any.bytes.unsafeBuffer }
            if onlyNew { unsafe work.ifNoneMatch = any.bytes.unsafeBuffer }
            _ = unsafe shard.submitWork(work, then: then)
        }
    }

    /// Calls `then` on the record's shard, with the record's value if it has one. Only that shard
    /// writes the record, also for other nodes, so the value is the latest while `then` runs.
    private mutating func readInternalRecord(
        key: [UInt8], in table: TableNumber, then: @escaping (inout Shard, [UInt8]?) -> Void
    ) {
        let name = RecordName(table: table, key: key)
        runOnShard(of: name) { shard in
            let value = shard.store.value(of: name)
            then(&shard, value)
        }
    }

    /// The caller may be in a transaction, which a write by `step` must not become part of. So `step`
    /// never runs before this call has returned.
    mutating func runOnShard(of name: RecordName, _ step: @escaping (inout Shard) -> Void) {
        let key = name.key
        runLater(onShard: store.shard(of: key.bytes, in: name.table), step)
    }

    /// Writes what `update` makes of a record's value. It runs on the record's shard, in one step
    /// with the write, so changes that arrive together can't undo each other. `then` runs on this
    /// shard; see `submitWork(_:then:)`. The record may take the memory that is kept for the admin.
    package mutating func updateInternalRecord(
        key: [UInt8], in table: TableNumber,
        update: @escaping (inout Shard, [UInt8]?) -> (value: [UInt8], ttlMs: Int64),
        then: ((inout Shard, WorkReply?) -> Void)? = nil
    ) {
        var ticket = PendingReplies.noTicket
        if let then {
            guard let slot = replySlots.reserveOrSpare(for: .request) else {
                return then(&self, nil)
            }
            ticket = mail.pending.makeTicket(in: slot, then: then)
        }
        readInternalRecord(key: key, in: table) { [home = shardIndex, ticket] shard, stored in
            let (value, ttlMs) = update(&shard, stored)
            unsafe shard.withWork(.put, as: .admin, in: table, key: key, value: value.bytes) {
                shard, work in
                work.ttlMs = ttlMs
                unsafe shard.postOutcome(shard.runWork(work), to: home, ticket: ticket)
            }
        }
    }

    /// Deletes an internal record; see `submitWork(_:then:)`.
    mutating func deleteInternalRecord(key: [UInt8], from table: TableNumber) -> Bool {
        unsafe withWork(.delete, as: .admin, in: table, key: key) { shard, work in
            work.needsSync = true
            return unsafe shard.submitWork(work, then: nil)
        }
    }

    /// Applies a stored option on all shards of this node.
    mutating func applyOption(_ option: SharedOption, value: String, at stamp: Stamp) {
        nodeState.options.set(option, to: value, at: stamp, registry: store.registry)
        store.catalog.refresh()
        updateTableConsistency()
        nodeState.wakeAllShards()
        log.info("option", ("name", option.rawValue), ("value", value))
    }
}
