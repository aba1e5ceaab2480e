import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// Which keys a command locks or waits for.
extension Shard {
    /// The keys that a command uses on this shard. Commands that go through all keys, such as SCAN,
    /// wait for no lock and delay nobody.
    mutating func lockSet(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext
    ) -> KeyLocks.LockSet {
        var lockSet = KeyLocks.LockSet()
        switch facts.command {
        case _ where context.step != .whole:
            // A step has other words than its command, so any of them may be a key. Only a
            // transaction's steps use keys.
            for place in 1..<words.count
            where context.ownsLocks && words[place].count <= Key.bytesMax {
                lockSet.keys.insert(store.keyspace.hashing.hash(context.table, words[place]))
            }
        case .flushdb, .flushall: lockSet.isAll = true
        case .object:
            if words.count == 3 {
                lockSet.keys.insert(store.keyspace.hashing.hash(context.table, words[2]))
            }
        default:
            for place in facts.keys(words) {
                let table =
                    facts.command == .copy && place == 2
                    ? targetTable(facts, words, context) ?? context.table : context.table
                lockSet.keys.insert(store.keyspace.hashing.hash(table, words[place]))
            }
            if facts.command == .move, let table = targetTable(facts, words, context) {
                lockSet.keys.insert(store.keyspace.hashing.hash(table, words[1]))
            }
        }
        return lockSet
    }

    /// Whether a command has to wait for a lock.
    mutating func mustWait(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext
    ) -> Bool {
        if transactions.passesLocks { return false }
        let lockSet = lockSet(facts, words, context)
        if lockSet.isEmpty { return false }
        return transactions.locks.blocks(lockSet)
    }

    /// Whether a command may lock its keys, or make others wait behind it for them.
    mutating func mayLock(_ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext) -> Bool
    {
        guard context.caller.isOrdinaryUser, !context.ownsLocks else { return true }
        for place in facts.keys(words) {
            let target =
                facts.command == .copy && place == 2 ? targetTable(facts, words, context) : nil
            guard mayLock(words[place], target ?? context.table, context.caller) else {
                return false
            }
        }
        for hash in lockSet(facts, words, context).keys.all {
            guard let record = unsafe store.keyspace.record(withHash: hash, at: turn.wallMs) else {
                continue
            }
            if unsafe !mayLock(record, context.caller) { return false }
        }
        return true
    }

    /// Takes the right to write from a command that names a key which its transaction could not
    /// lock. The record may be gone by now, and then nothing else would refuse the write.
    @inline(never)
    mutating func restrictToLocked(_ head: inout Message.Command, _ words: RESPWords) {
        guard let unlocked = transactions.unlockedKeys[head.context.transaction] else {
            return
        }
        let named = lockSet(head.facts, words, head.context).keys
        if named.meets(unlocked) {
            head.context.caller = head.context.caller.adding(.writesNothing)
        }
    }
}
