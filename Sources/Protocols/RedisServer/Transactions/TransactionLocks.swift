import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The keys that a transaction locks on each shard, and how many of those shards have granted them.
struct TransactionLocks {
    /// How many keys are collected between two readings of the clock.
    private static var keysPerStep: Int { 4096 }

    /// The participants in the order of their numbers, and the keys to lock on each.
    private(set) var sets: [(shard: Int, lockSet: KeyLocks.LockSet)]
    /// The commands that name a key which their user may not lock.
    private(set) var deniedCommands: [Int] = []
    /// A user has locked a record of another owner.
    private(set) var includesForeignKeys = false
    /// The progress of collecting the keys: the current command, and its current argument.
    private var scanned = (command: 0, argument: 0)
    private var grantedCount = 0
    /// When the last participant granted its locks.
    private var heldSinceMs: UInt64 = 0

    init(shardCount: Int = 0) { sets = (0..<shardCount).map { ($0, KeyLocks.LockSet()) } }

    /// Locks that were taken without a request.
    init(holding lockSet: KeyLocks.LockSet, of shard: Int, since nowMs: UInt64) {
        sets = lockSet.isEmpty ? [] : [(shard, lockSet)]
        grantedCount = sets.count
        heldSinceMs = nowMs
    }

    // MARK: Collecting

    /// Collects the keys by shard. There may be a million, so this can take several turns. False:
    /// the time is over, and some are left.
    mutating func collectKeys(
        of queue: CommandQueue, watched: [WatchedKey], for user: Caller, isAlone: Bool,
        on shard: inout Shard
    ) -> Bool {
        let count = queue.entries.count
        while scanned.command < count {
            let index = scanned.command
            let isDone = queue.withArguments(at: index) {
                collectKeys(of: queue.entries[index], $0, for: user, isAlone: isAlone, on: &shard)
            }
            if isDone { scanned = (index + 1, 0) }
            if scanned.command < count, !isDone || index & 31 == 31, shard.isTimeShareUsedUp() {
                return false
            }
        }
        for one in watched { add(one.key.bytes, in: one.table, for: user, &shard.store) }
        deniedCommands.removeAll { $0 == count }
        sets.removeAll { $0.lockSet.isEmpty }
        return true
    }

    /// Collects some of a command's keys. True: these were the last.
    private mutating func collectKeys(
        of entry: CommandQueue.Entry, _ arguments: RESPArguments, for user: Caller, isAlone: Bool,
        on shard: inout Shard
    ) -> Bool {
        let (metadata, context) = (entry.metadata, entry.context)
        let command = metadata.command
        if command == .flushdb || command == .flushall
            || command.runsScript
                && !shard[.redis].scripts.locksOnlyDeclaredKeys(
                    command, arguments, isAlone: isAlone)
        {
            for index in sets.indices { sets[index].lockSet.isAll = true }
            return true
        }
        if command == .object, arguments.count == 3 {
            add(arguments[2], in: context.table, for: user, &shard.store)
            return true
        }
        if scanned.argument == 0, arguments.count > Self.keysPerStep {
            let keys = arguments.count / Int(max(1, metadata.keyStep)) / sets.count
            for index in sets.indices {
                guard sets[index].lockSet.keys.reserveCapacityIncrementally(keys + keys / 8) else {
                    return false
                }
            }
        }
        let target = CommandLocks.targetTable(metadata, arguments, context: context, on: shard)
        var left = Self.keysPerStep
        for index in metadata.keyIndices(in: arguments).dropping(before: scanned.argument) {
            guard left > 0 else {
                scanned.argument = index
                return false
            }
            left -= 1
            let table = index == 2 ? target ?? context.table : context.table
            add(arguments[index], in: table, for: user, &shard.store)
        }
        if command == .move, let target { add(arguments[1], in: target, for: user, &shard.store) }
        return true
    }

    private mutating func add(
        _ key: RawSpan, in table: TableNumber, for user: Caller, _ store: inout Store
    ) {
        if user.isOrdinaryUser, !store.mayLock(key, in: table, user: user) {
            if deniedCommands.last != scanned.command { deniedCommands.append(scanned.command) }
            return
        }
        let target = store.shard(of: key, in: table)
        sets[target].lockSet.keys.insert(store.keyspace.hasher.hash(table, key))
    }

    /// Replaces the keys with all keys of all shards. Nothing is granted then.
    mutating func coverEverything(shardCount: Int) {
        sets = (0..<shardCount).map { ($0, KeyLocks.LockSet(isAll: true)) }
        grantedCount = 0
    }

    // MARK: Granting

    var holdsAny: Bool { grantedCount > 0 }
    var areAllGranted: Bool { grantedCount == sets.count }

    /// nil: all locks are granted.
    var nextRequest: (shard: Int, lockSet: KeyLocks.LockSet)? {
        if areAllGranted { return nil }
        // All transactions lock the shards in one order, which rules out a deadlock.
        invariant(
            !holdsAny || sets[grantedCount - 1].shard < sets[grantedCount].shard,
            "a transaction locks shards out of order")
        return sets[grantedCount]
    }

    mutating func recordGrant(isForeign: Bool) {
        invariant(!areAllGranted, "a lock was granted that nobody asked for")
        grantedCount += 1
        if isForeign { includesForeignKeys = true }
    }

    mutating func forgetGrants() { grantedCount = 0 }

    mutating func beginHolding(at nowMs: UInt64) { heldSinceMs = nowMs }

    func heldMs(at nowMs: UInt64) -> UInt64 { nowMs &- heldSinceMs }

    /// Whether the keys of a script's command are locked.
    func cover(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, table: TableNumber,
        in store: inout Store
    ) -> Bool {
        if metadata.command.writesUnnamedRecords {
            return sets.count == store.shardCount && sets.allSatisfy { $0.lockSet.isAll }
        }
        switch metadata.command {
        case .keys, .scan, .dbsize, .randomkey: return true
        default: break
        }
        return metadata.keyIndices(in: arguments).allSatisfy { index in
            let target = store.shard(of: arguments[index], in: table)
            let hash = store.keyspace.hasher.hash(table, arguments[index])
            return sets.contains {
                $0.shard == target && ($0.lockSet.isAll || $0.lockSet.keys.contains(hash))
            }
        }
    }
}
