import Keyspace
public import ShardRuntime
import Storage
public import Wire

/// `--quota-keys` and `--quota-bytes` as clients see them. `Keyspace/Quota` counts, and checks each write.
public enum QuotaFields {
    /// Adds the quota limits and the owner's remaining quota to the head of a reply.
    @inline(never)
    public static func writeQuota(
        of owner: UInt32, into writer: inout ByteWriter, on shard: inout Shard
    ) {
        guard let quota = shard.store.limits.quota,
            shard.store.owners.keep(RecordOwner(rawValue: owner)),
            let used = shard.peers.forwarding.replyUsage
                ?? quota.usage(of: RecordOwner(rawValue: owner))
        else { return }
        let limit = quota.limit
        if limit.keys != .max {
            let left = UInt64(clamping: limit.keys - used.keys)
            HTTPReplyHead.writeField("Quota-Keys-Limit", decimal: UInt64(limit.keys), into: &writer)
            HTTPReplyHead.writeField("Quota-Keys-Remaining", decimal: left, into: &writer)
        }
        if limit.bytes != .max {
            let left = UInt64(clamping: limit.bytes - used.bytes)
            HTTPReplyHead.writeField(
                "Quota-Bytes-Limit", decimal: UInt64(limit.bytes), into: &writer)
            HTTPReplyHead.writeField("Quota-Bytes-Remaining", decimal: left, into: &writer)
        }
    }
}
