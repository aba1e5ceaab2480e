import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Finds out what a command or a transaction needs of the spread tables. The answer is the same on
/// every node, so a program that works on a replica works on all.
enum SpreadKeys {
    struct TableSlot: Equatable {
        let table: TableNumber
        let slot: UInt16

        var group: Int { Slot.group(of: slot) }
    }

    enum SpreadUse {
        case none
        case slot(TableSlot)
        /// Keys of several slots, in a command that may be split.
        case slots
        /// All groups.
        case everything
        case refused(StaticString)
    }

    static var crossSlot: StaticString { "CROSSSLOT Keys in request don't hash to the same slot" }

    static func tableSlot(of key: RawSpan, in table: TableNumber, on shard: inout Shard)
        -> TableSlot
    {
        guard key.count <= Key.bytesMax else { return TableSlot(table: table, slot: 0) }
        let slot = Slot.forKey(key, offset: shard.store.tables[table].slotOffset)
        return TableSlot(table: table, slot: slot)
    }

    static func spreadUse(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> SpreadUse {
        let table = context.table
        switch facts.command {
        case .flushall, .save, .bgsave: return shard.store.spreadsDatabases ? .everything : .none
        case .move, .copy:
            guard let target = Execution.targetTable(facts, words, context, on: shard),
                target != table
            else { break }
            return shard.store.isSpread(target) || shard.store.isSpread(table)
                ? .refused(crossSlot) : .none
        default: break
        }
        guard !facts.flags.contains(.pubsub), shard.store.isSpread(table) else { return .none }
        switch facts.command {
        case .keys, .scan, .dbsize, .randomkey, .flushdb: return .everything
        case .debug where words[1].equalsOption("populate"):
            return .refused("ERR DEBUG POPULATE does not work on a spread table")
        case .object, .memory, .debug:
            let hasKey =
                words.count > 2
                && (facts.command == .object || words[1].equalsOption("usage")
                    || words[1].equalsOption("object") || words[1].equalsOption("digest-value"))
            return hasKey ? .slot(tableSlot(of: words[2], in: table, on: &shard)) : .none
        case .sort, .sortRO:
            if SortingAcross.sortsByOtherKeys(words) {
                return .refused("ERR SORT takes no patterns in BY and GET on a spread table")
            }
        default: break
        }
        var found: TableSlot?
        for place in facts.keyIndices(in: words) {
            let one = tableSlot(of: words[place], in: table, on: &shard)
            if let found, found != one {
                let splits = facts.acrossShards == .split && facts.command != .msetnx
                return splits ? .slots : .refused(crossSlot)
            }
            found = one
        }
        return found.map(SpreadUse.slot) ?? .none
    }

    /// Like `spreadUse`, for a command that a client has sent by itself.
    static func spreadUse(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> SpreadUse {
        if facts.command == .exec { return spreadUse(ofTransaction: session, on: &shard) }
        let context = shard[.sessions][session].context
        // Only a replica knows the owner of the topic's record.
        guard facts.command == .publish, let path = TopicChannels.topic(ofChannel: words[1]) else {
            return spreadUse(facts, words, context, on: &shard)
        }
        let table = shard.store.resolveTable(path.table.bytes, for: context.caller, writes: true)
        guard let table, shard.store.isSpread(table) else { return .none }
        return .slot(tableSlot(of: path.key.bytes, in: table, on: &shard))
    }

    private static func spreadUse(ofTransaction session: RESPSessionID, on shard: inout Shard)
        -> SpreadUse
    {
        guard var queue = shard[.sessions][session].queue, !queue.isBroken else { return .none }
        Multi.assignContexts(&queue, session, on: &shard)
        var slots = [TableSlot]()
        var hasOthers = false
        var changesSession = false
        for one in shard[.sessions][session].watched {
            guard shard.store.isSpread(one.table) else {
                hasOthers = true
                continue
            }
            slots.append(tableSlot(of: one.key.bytes, in: one.table, on: &shard))
        }
        for (number, entry) in queue.entries.enumerated() {
            switch queue.withWords(
                number, { spreadUse(entry.facts, $0, entry.context, on: &shard) })
            {
            case .slot(let slot): slots.append(slot)
            case .slots: return .refused(crossSlot)
            case .refused(let why): return .refused(why)
            case .everything:
                return .refused("EXECABORT A transaction cannot cover a whole spread table")
            case .none:
                if usesRecords(entry.facts) { hasOthers = true }
                if [.select, .client, .hello, .acl].contains(entry.facts.command) {
                    changesSession = true
                }
            }
        }
        guard let slot = slots.first else { return .none }
        if hasOthers || slots.contains(where: { $0 != slot }) { return .refused(crossSlot) }
        guard changesSession else { return .slot(slot) }
        return .refused(
            "EXECABORT A transaction on a spread table takes no SELECT, CLIENT, HELLO or ACL")
    }

    private static func usesRecords(_ facts: CommandMetadata) -> Bool {
        !facts.flags.isDisjoint(with: [.write, .readonly]) && !facts.flags.contains(.pubsub)
    }

    /// Whether a script may run a command. It has the slot of its declared keys, and no other.
    @inline(never)
    static func staysInSlot(
        _ run: ScriptRun, _ facts: CommandMetadata, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch spreadUse(facts, words, run.context, on: &shard) {
        case .none: run.slot == nil || !usesRecords(facts)
        case .slot(let slot): slot == run.slot
        case .slots, .everything, .refused: false
        }
    }
}
