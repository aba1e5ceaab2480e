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

    static func slotScope(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> SpreadUse {
        let table = context.table
        switch metadata.command {
        case .flushall, .save, .bgsave: return shard.store.spreadsDatabases ? .everything : .none
        case .move, .copy:
            guard
                let target = Execution.targetTable(
                    metadata, arguments, context: context, on: shard),
                target != table
            else { break }
            return shard.store.isSpread(target) || shard.store.isSpread(table)
                ? .refused(crossSlot) : .none
        default: break
        }
        guard !metadata.flags.contains(.pubsub), shard.store.isSpread(table) else { return .none }
        switch metadata.command {
        case .keys, .scan, .dbsize, .randomkey, .flushdb: return .everything
        case .debug where arguments[1].equalsOption("populate"):
            return .refused("ERR DEBUG POPULATE does not work on a spread table")
        case .object, .memory, .debug:
            let hasKey =
                arguments.count > 2
                && (metadata.command == .object || arguments[1].equalsOption("usage")
                    || arguments[1].equalsOption("object")
                    || arguments[1].equalsOption("digest-value"))
            return hasKey ? .slot(tableSlot(of: arguments[2], in: table, on: &shard)) : .none
        case .sort, .sortRO:
            if CrossShardSort.sortsByOtherKeys(arguments) {
                return .refused("ERR SORT takes no patterns in BY and GET on a spread table")
            }
        default: break
        }
        var found: TableSlot?
        for index in metadata.keyIndices(in: arguments) {
            let one = tableSlot(of: arguments[index], in: table, on: &shard)
            if let found, found != one {
                let splits = metadata.acrossShards == .split && metadata.command != .msetnx
                return splits ? .slots : .refused(crossSlot)
            }
            found = one
        }
        return found.map(SpreadUse.slot) ?? .none
    }

    /// Like `slotScope`, for a command that a client has sent by itself.
    static func slotScope(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> SpreadUse {
        if metadata.command == .exec { return slotScope(ofTransaction: session, on: &shard) }
        let context = shard[.redis].sessions[session].context
        // Only a replica knows the owner of the topic's record.
        guard metadata.command == .publish, let path = TopicChannels.topic(ofChannel: arguments[1])
        else {
            return slotScope(metadata, arguments, context: context, on: &shard)
        }
        let table = shard.store.resolveTable(path.table.bytes, for: context.caller, writes: true)
        guard let table, shard.store.isSpread(table) else { return .none }
        return .slot(tableSlot(of: path.key.bytes, in: table, on: &shard))
    }

    private static func slotScope(ofTransaction session: RESPSessionID, on shard: inout Shard)
        -> SpreadUse
    {
        guard var queue = shard[.redis].sessions[session].multi.queue,
            !shard[.redis].sessions[session].multi.isBroken
        else { return .none }
        queue.assignContexts(startingWith: shard[.redis].sessions[session].context, on: &shard)
        var slots = [TableSlot]()
        var hasOthers = false
        var changesSession = false
        for one in shard[.redis].sessions[session].multi.watched {
            guard shard.store.isSpread(one.table) else {
                hasOthers = true
                continue
            }
            slots.append(tableSlot(of: one.key.bytes, in: one.table, on: &shard))
        }
        for (index, entry) in queue.entries.enumerated() {
            switch queue.withArguments(
                at: index, { slotScope(entry.metadata, $0, context: entry.context, on: &shard) })
            {
            case .slot(let slot): slots.append(slot)
            case .slots: return .refused(crossSlot)
            case .refused(let reason): return .refused(reason)
            case .everything:
                return .refused("EXECABORT A transaction cannot cover a whole spread table")
            case .none:
                if usesRecords(entry.metadata) { hasOthers = true }
                if [.select, .client, .hello, .acl].contains(entry.metadata.command) {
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

    private static func usesRecords(_ metadata: CommandMetadata) -> Bool {
        !metadata.flags.isDisjoint(with: [.write, .readonly]) && !metadata.flags.contains(.pubsub)
    }

    /// Whether a script may run a command. It has the slot of its declared keys, and no other.
    @inline(never)
    static func staysInSlot(
        _ run: ScriptRun, metadata: CommandMetadata, arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch slotScope(metadata, arguments, context: run.context, on: &shard) {
        case .none: run.slot == nil || !usesRecords(metadata)
        case .slot(let slot): slot == run.slot
        case .slots, .everything, .refused: false
        }
    }
}
