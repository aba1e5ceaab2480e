import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Which keys a command locks or waits for.
enum CommandLocks {
    /// The keys that a command uses on this shard. Commands that go through all keys, such as SCAN,
    /// wait for no lock and delay nobody.
    static func lockSet(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> KeyLocks.LockSet {
        var lockSet = KeyLocks.LockSet()
        switch metadata.command {
        case _ where context.step != .whole:
            // A step has other arguments than its command, so any of them may be a key. Only a
            // transaction's steps use keys.
            for index in 1..<arguments.count
            where context.ownsLocks && arguments[index].count <= Key.bytesMax {
                lockSet.keys.insert(
                    shard.store.keyspace.hasher.hash(context.table, arguments[index]))
            }
        case .flushdb, .flushall: lockSet.isAll = true
        case .object:
            if arguments.count == 3 {
                lockSet.keys.insert(shard.store.keyspace.hasher.hash(context.table, arguments[2]))
            }
        default:
            for index in metadata.keyIndices(in: arguments) {
                let table =
                    metadata.command == .copy && index == 2
                    ? Execution.targetTable(metadata, arguments, context: context, on: shard)
                        ?? context.table
                    : context.table
                lockSet.keys.insert(shard.store.keyspace.hasher.hash(table, arguments[index]))
            }
            if metadata.command == .move,
                let table = Execution.targetTable(metadata, arguments, context: context, on: shard)
            {
                lockSet.keys.insert(shard.store.keyspace.hasher.hash(table, arguments[1]))
            }
        }
        return lockSet
    }

    /// Whether a command has to wait for a lock.
    static func mustWait(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        if shard.transactions.skipsLockCheck { return false }
        let lockSet = Self.lockSet(metadata, arguments, context: context, on: &shard)
        if lockSet.isEmpty { return false }
        return shard.transactions.locks.mustWait(for: lockSet)
    }

    /// Whether a command may lock its keys, or make others wait behind it for them.
    static func mayLock(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard context.caller.isOrdinaryUser, !context.ownsLocks else { return true }
        for index in metadata.keyIndices(in: arguments) {
            let target =
                metadata.command == .copy && index == 2
                ? Execution.targetTable(metadata, arguments, context: context, on: shard) : nil
            guard shard.store.mayLock(arguments[index], in: target ?? context.table, user: context.caller)
            else {
                return false
            }
        }
        for hash in lockSet(metadata, arguments, context: context, on: &shard).keys.all {
            guard
                let record = unsafe shard.store.keyspace.record(
                    withHash: hash, at: shard.turn.wallMs)
            else {
                continue
            }
            if unsafe !shard.mayLock(record, user: context.caller) { return false }
        }
        return true
    }

    /// Takes the right to write from a command that names a key which its transaction could not
    /// lock. The record may be gone by now, and then nothing else would refuse the write.
    @inline(never)
    static func denyWritesIfKeysUnlocked(
        _ head: inout Message.Command, _ arguments: RESPArguments, on shard: inout Shard
    ) {
        guard let unlocked = shard.transactions.unlockedKeys[head.context.transaction] else {
            return
        }
        let named = lockSet(head.metadata, arguments, context: head.context, on: &shard).keys
        if named.intersects(unlocked) {
            head.context.caller = head.context.caller.adding(.writesNothing)
        }
    }
}
