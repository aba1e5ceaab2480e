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
        on shard: borrowing Shard
    ) -> KeyLocks.LockSet {
        var lockSet = KeyLocks.LockSet()
        let hasher = shard.store.keyspace.hasher
        switch metadata.command {
        case _ where context.step != .whole:
            // A step has other arguments than its command, so any of them may be a key. Only a
            // transaction's steps use keys.
            for index in 1..<arguments.count
            where context.ownsLocks && arguments[index].count <= Key.bytesMax {
                lockSet.keys.insert(hasher.hash(context.table, arguments[index]))
            }
        case .flushdb, .flushall: lockSet.isAll = true
        case .object:
            if arguments.count == 3 {
                lockSet.keys.insert(hasher.hash(context.table, arguments[2]))
            }
        default:
            let target = targetTable(metadata, arguments, context: context, on: shard)
            for index in metadata.keyIndices(in: arguments) {
                let table = index == 2 ? target ?? context.table : context.table
                lockSet.keys.insert(hasher.hash(table, arguments[index]))
            }
            if metadata.command == .move, let target {
                lockSet.keys.insert(hasher.hash(target, arguments[1]))
            }
        }
        return lockSet
    }

    /// The table in which COPY writes its second key, or MOVE its only one. nil for other commands.
    static func targetTable(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: borrowing Shard
    ) -> TableNumber? {
        guard metadata.command == .copy || metadata.command == .move else { return nil }
        return Execution.targetTable(metadata, arguments, context: context, on: shard)
    }

    /// Whether a command has to wait for a lock.
    static func mustWait(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        let lockSet = Self.lockSet(metadata, arguments, context: context, on: shard)
        return !lockSet.isEmpty && shard.transactions.mustWait(for: lockSet)
    }

    /// Whether a command may lock its keys, or make others wait behind it for them.
    static func mayLock(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard context.caller.isOrdinaryUser, !context.ownsLocks else { return true }
        let target = targetTable(metadata, arguments, context: context, on: shard)
        for index in metadata.keyIndices(in: arguments) {
            let table = index == 2 ? target ?? context.table : context.table
            if !shard.store.mayLock(arguments[index], in: table, user: context.caller) {
                return false
            }
        }
        for hash in lockSet(metadata, arguments, context: context, on: shard).keys.all {
            if let record = unsafe shard.store.keyspace.record(
                withHash: hash, at: shard.turn.wallMs),
                unsafe !shard.mayLock(record, user: context.caller)
            {
                return false
            }
        }
        return true
    }
}

extension Message.Command {
    /// Takes the right to write from a command that names a key which its transaction could not
    /// lock. The record may be gone by now, and then nothing else would refuse the write.
    @inline(never)
    mutating func denyWritesIfKeysUnlocked(_ arguments: RESPArguments, on shard: borrowing Shard) {
        guard let unlocked = shard.transactions.unlockedKeys[context.transaction] else { return }
        let named = CommandLocks.lockSet(metadata, arguments, context: context, on: shard).keys
        if named.intersects(unlocked) { denyWrites() }
    }
}
