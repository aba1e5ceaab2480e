package import Identity
public import Keyspace
import Machine
package import Options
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
        guard let quota = store.limits.quota, quota.usage(of: owner) != nil, !quota.isBackend(owner)
        else { return }
        quota.markBackend(owner)
        let key = Quota.recordKey(ofBackend: store.owners.identifier(of: owner.rawValue))
        runLater(onShard: shardIndex) {
            $0.putInternalRecord(key: key, value: Array("true".utf8), in: ReservedTable.owners)
        }
    }

    /// Writes an internal record; see `submitWork(_:then:)`. Only settings and records with
    /// `usesReserve` may take the memory that is kept for the admin.
    public mutating func putInternalRecord(
        key: [UInt8], value: [UInt8], in table: TableNumber, onlyNew: Bool = false,
        onlyOld: Bool = false, ttlMs: Int64 = 0, usesReserve: Bool = false,
        then: ((inout Shard, WorkReply?) -> Void)? = nil
    ) {
        let any: StaticString = "*"
        let star = unsafe any.bytes.unsafeBuffer
        let caller: Caller = usesReserve || table == ReservedTable.settings ? .admin : .forUser
        unsafe key.withUnsafeBytes { key in
            unsafe value.withUnsafeBytes { value in
                var work = unsafe TableWork(
                    kind: .put, caller: caller, table: table,
                    hash: store.keyspace.hasher.hash(table, key.bytes), ttlMs: ttlMs, key: key,
                    value: value, ifMatch: onlyOld ? star : nil)
                if onlyNew { unsafe work.ifNoneMatch = star }
                _ = unsafe submitWork(work, then: then)
            }
        }
    }

    /// Deletes an internal record; see `submitWork(_:then:)`.
    @discardableResult
    public mutating func deleteInternalRecord(
        key: [UInt8], from table: TableNumber, then: ((inout Shard, WorkReply?) -> Void)? = nil
    ) -> Bool {
        unsafe key.withUnsafeBytes { key in
            let work = unsafe TableWork(
                kind: .delete, needsSync: true, caller: .admin, table: table,
                hash: store.keyspace.hasher.hash(table, key.bytes), key: key)
            return unsafe submitWork(work, then: then)
        }
    }

    /// Applies a stored option on all shards of this node.
    package mutating func applyOption(_ option: SharedOption, value: String, at stamp: Stamp) {
        nodeState.options.set(option, to: value, at: stamp, registry: store.registry)
        store.registry.refreshCopy(&store.tables)
        updateStrongLogRules()
        nodeState.wakeAllShards()
        log.info("option", ("name", option.rawValue), ("value", value))
    }
}
