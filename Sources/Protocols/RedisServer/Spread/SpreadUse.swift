import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

struct TableSlot: Equatable {
    let table: TableNumber
    let slot: UInt16

    init(of key: RawSpan, in table: TableNumber, _ store: borrowing Store) {
        self.table = table
        slot =
            key.count <= Key.bytesMax ? Slot.forKey(key, offset: store.tables[table].slotOffset) : 0
    }

    var group: Int { Slot.group(of: slot) }
}

/// What a command or a transaction needs of the spread tables. The answer is the same on every
/// node, so a program that works on a replica works on all.
enum SpreadUse {
    case none
    case slot(TableSlot)
    /// Keys of several slots, in a command that may be split.
    case slots
    /// All groups.
    case everything
    case refused(StaticString)

    static func of(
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
                ? .refused(RedisError.crossSlot) : .none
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
            return hasKey ? .slot(TableSlot(of: arguments[2], in: table, shard.store)) : .none
        case .sort, .sortRO:
            if CrossShardSort.sortsByOtherKeys(arguments) {
                return .refused("ERR SORT takes no patterns in BY and GET on a spread table")
            }
        default: break
        }
        var found: TableSlot?
        for index in metadata.keyIndices(in: arguments) {
            let one = TableSlot(of: arguments[index], in: table, shard.store)
            if let found, found != one {
                let splits = metadata.acrossShards == .split && metadata.command != .msetnx
                return splits ? .slots : .refused(RedisError.crossSlot)
            }
            found = one
        }
        return found.map(SpreadUse.slot) ?? .none
    }

    /// The same for a command that a client has sent by itself.
    static func of(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, sentBy session: RESPSessionID,
        on shard: inout Shard
    ) -> SpreadUse {
        let context = shard[.redis].sessions[session].context
        if metadata.command == .exec {
            var multi = shard[.redis].sessions[session].multi
            let queue = multi.prepareExec(startingWith: context, on: &shard)
            return queue?.spreadUse(watched: multi.watched, on: &shard) ?? .none
        }
        // Only a replica knows the owner of the topic's record.
        guard metadata.command == .publish, let path = TopicChannels.topic(ofChannel: arguments[1])
        else {
            return of(metadata, arguments, context: context, on: &shard)
        }
        let table = shard.store.resolveTable(path.table.bytes, for: context.caller, writes: true)
        guard let table, shard.store.isSpread(table) else { return .none }
        return .slot(TableSlot(of: path.key.bytes, in: table, shard.store))
    }

    /// Whether a script may run the command. It has the slot of its declared keys, and no other.
    func staysIn(_ declared: TableSlot?, _ metadata: CommandMetadata) -> Bool {
        switch self {
        case .none: declared == nil || !metadata.usesRecords
        case .slot(let slot): slot == declared
        case .slots, .everything, .refused: false
        }
    }
}

extension CommandQueue {
    fileprivate func spreadUse(watched: [WatchedKey], on shard: inout Shard) -> SpreadUse {
        var slots = [TableSlot]()
        var hasOthers = false
        var changesSession = false
        for one in watched {
            guard shard.store.isSpread(one.table) else {
                hasOthers = true
                continue
            }
            slots.append(TableSlot(of: one.key.bytes, in: one.table, shard.store))
        }
        for (index, entry) in entries.enumerated() {
            switch withArguments(
                at: index, { SpreadUse.of(entry.metadata, $0, context: entry.context, on: &shard) })
            {
            case .slot(let slot): slots.append(slot)
            case .slots: return .refused(RedisError.crossSlot)
            case .refused(let reason): return .refused(reason)
            case .everything:
                return .refused("EXECABORT A transaction cannot cover a whole spread table")
            case .none:
                if entry.metadata.usesRecords { hasOthers = true }
                if [.select, .client, .hello, .acl].contains(entry.metadata.command) {
                    changesSession = true
                }
            }
        }
        guard let slot = slots.first else { return .none }
        if hasOthers || slots.contains(where: { $0 != slot }) {
            return .refused(RedisError.crossSlot)
        }
        guard changesSession else { return .slot(slot) }
        return .refused(
            "EXECABORT A transaction on a spread table takes no SELECT, CLIENT, HELLO or ACL")
    }
}

extension CommandMetadata {
    fileprivate var usesRecords: Bool {
        !flags.isDisjoint(with: [.write, .readonly]) && !flags.contains(.pubsub)
    }
}

extension RedisError {
    static var crossSlot: StaticString { "CROSSSLOT Keys in request don't hash to the same slot" }
}
