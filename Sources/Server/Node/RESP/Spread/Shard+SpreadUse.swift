import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// Finds out what a command or a transaction needs of the spread tables. The answer is the same on
/// every node, so a program that works on a replica works on all.
extension Shard {
    struct TableSlot: Equatable {
        let table: TableNumber
        let slot: UInt16

        var group: Int { Slot.group(slot) }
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

    mutating func tableSlot(of key: RawSpan, in table: TableNumber) -> TableSlot {
        guard key.count <= Key.bytesMax else { return TableSlot(table: table, slot: 0) }
        let slot = Slot.of(key, offset: store.tables[table].slotOffset)
        return TableSlot(table: table, slot: slot)
    }

    mutating func spreadUse(_ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext)
        -> SpreadUse
    {
        let table = context.table
        switch facts.command {
        case .flushall, .save, .bgsave: return store.spreadsDatabases ? .everything : .none
        case .move, .copy:
            guard let target = targetTable(facts, words, context), target != table else { break }
            return store.isSpread(target) || store.isSpread(table)
                ? .refused(Self.crossSlot) : .none
        default: break
        }
        guard !facts.flags.contains(.pubsub), store.isSpread(table) else { return .none }
        switch facts.command {
        case .keys, .scan, .dbsize, .randomkey, .flushdb: return .everything
        case .debug where words[1].isOption("populate"):
            return .refused("ERR DEBUG POPULATE does not work on a spread table")
        case .object, .memory, .debug:
            let hasKey =
                words.count > 2
                && (facts.command == .object || words[1].isOption("usage")
                    || words[1].isOption("object") || words[1].isOption("digest-value"))
            return hasKey ? .slot(tableSlot(of: words[2], in: table)) : .none
        case .sort, .sortRO:
            if sortsByOtherKeys(words) {
                return .refused("ERR SORT takes no patterns in BY and GET on a spread table")
            }
        default: break
        }
        var found: TableSlot?
        for place in facts.keys(words) {
            let one = tableSlot(of: words[place], in: table)
            if let found, found != one {
                let splits = facts.acrossShards == .split && facts.command != .msetnx
                return splits ? .slots : .refused(Self.crossSlot)
            }
            found = one
        }
        return found.map(SpreadUse.slot) ?? .none
    }

    /// Like `spreadUse`, for a command that a client has sent by itself.
    mutating func spreadUse(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> SpreadUse {
        if facts.command == .exec { return spreadUse(ofTransaction: session) }
        let context = sessions[session].context
        // Only a replica knows the owner of the topic's record.
        guard facts.command == .publish, let path = Self.topic(ofChannel: words[1]) else {
            return spreadUse(facts, words, context)
        }
        let table = store.table(path.table.bytes, for: context.caller, writes: true)
        guard let table, store.isSpread(table) else { return .none }
        return .slot(tableSlot(of: path.key.bytes, in: table))
    }

    private mutating func spreadUse(ofTransaction session: RESPSessionID) -> SpreadUse {
        guard var queue = sessions[session].queue, !queue.isBroken else { return .none }
        assignContexts(&queue, session)
        var slots = [TableSlot]()
        var hasOthers = false
        var changesSession = false
        for one in sessions[session].watched {
            guard store.isSpread(one.table) else {
                hasOthers = true
                continue
            }
            slots.append(tableSlot(of: one.key.bytes, in: one.table))
        }
        for (number, entry) in queue.entries.enumerated() {
            switch queue.withWords(number, { spreadUse(entry.facts, $0, entry.context) }) {
            case .slot(let slot): slots.append(slot)
            case .slots: return .refused(Self.crossSlot)
            case .refused(let why): return .refused(why)
            case .everything:
                return .refused("EXECABORT A transaction cannot cover a whole spread table")
            case .none:
                if Self.usesRecords(entry.facts) { hasOthers = true }
                if [.select, .client, .hello, .acl].contains(entry.facts.command) {
                    changesSession = true
                }
            }
        }
        guard let slot = slots.first else { return .none }
        if hasOthers || slots.contains(where: { $0 != slot }) { return .refused(Self.crossSlot) }
        guard changesSession else { return .slot(slot) }
        return .refused(
            "EXECABORT A transaction on a spread table takes no SELECT, CLIENT, HELLO or ACL")
    }

    private static func usesRecords(_ facts: CommandFacts) -> Bool {
        !facts.flags.isDisjoint(with: [.write, .readonly]) && !facts.flags.contains(.pubsub)
    }

    /// Whether a script may run a command. It has the slot of its declared keys, and no other.
    @inline(never)
    mutating func staysInSlot(_ run: ScriptRun, _ facts: CommandFacts, _ words: RESPWords) -> Bool {
        switch spreadUse(facts, words, run.context) {
        case .none: run.slot == nil || !Self.usesRecords(facts)
        case .slot(let slot): slot == run.slot
        case .slots, .everything, .refused: false
        }
    }
}
