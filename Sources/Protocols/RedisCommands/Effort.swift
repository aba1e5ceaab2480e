import Journal
import Keyspace
import Safety
import Storage
public import Wire

/// The bytes of some values, and their elements or members.
public struct ValueSize: BitwiseCopyable {
    public var bytes = 0
    public var count = 0

    public init(bytes: Int = 0, count: Int = 0) {
        self.bytes = bytes
        self.count = count
    }

    public mutating func add(_ other: ValueSize) {
        // A transaction can double a value at each step, so the sums must not overflow.
        bytes = min(bytes + other.bytes, 1 << 36)
        count = min(count + other.count, 1 << 36)
    }
}

/// Estimates how long a command takes, and limits what a user may ask for in one step. The admin
/// has no such limit.
extension Call {
    /// A command that is estimated to take longer runs in slices.
    public static var longEffortUs: Int { 200 }

    /// The most work for a command that cannot pause. All other clients of the shard wait for it.
    public static var commandEffortUsMax: Int { 70_000 }

    /// Why a command of over 1024 arguments has too many. Each limit allows about
    /// `commandEffortUsMax` of work.
    public static func argumentCountRefusal(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> StaticString?
    {
        switch metadata.command {
        case .lpush, .rpush, .lpushx, .rpushx, .mget, .mset, .msetnx, .exists, .touch, .del,
            .unlink:
            return arguments.count > 1 << 17
                ? "ERR this command takes at most 131072 arguments" : nil
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe: break
        default: if !metadata.hasKeys { return "ERR this command takes at most 1024 arguments" }
        }
        return arguments.count > 1 << 15 ? "ERR this command takes at most 32768 arguments" : nil
    }

    /// Estimates how many microseconds a command takes.
    public func estimateEffortUs() -> Int {
        switch metadata.command {
        case .keys:
            // A pattern may be compared at every position of a key.
            return store.keyspace.recordCount(of: context.table) * max(8, arguments[1].count) / 64
        // Assume the worst case: an earlier command of the transaction may still write the strings.
        case .lcs: return 10_000
        case .copy, .rename, .renamenx:
            return unsafe (readableRecord(arguments[1])?.valueCount ?? 0) / 4096 + 2
        case .strlen, .getrange, .substr, .object:
            let name = arguments[metadata.command == .object ? arguments.count - 1 : 1]
            guard let record = unsafe readableRecord(name), unsafe record.kind == .json else {
                return 1
            }
            // A JSON string is decoded as a whole.
            return unsafe record.valueCount / 256 + 1
        case .hscan, .sscan, .zscan: return scanEffortUs()
        case .dump where unsafe readableStream(at: 1) != nil, .xrange, .xrevrange, .xread,
            .xreadgroup,
            .xtrim,
            .xdel, .xinfo, .xgroup, .xack, .xpending, .xclaim, .xautoclaim:
            return streamEffortUs()
        case .hrandfield:
            let fields = readableMembers(arguments[1], in: context.table)
            let expiringUs =
                unsafe fields?.hasExpired(at: store.wallMs) == true ? fields?.count ?? 0 : 0
            return expiringUs + metadata.effortUs(arguments, on: storedSourceSize()) + 1
        case .lpop, .rpop, .lmpop, .blmpop, .spop, .zpopmin, .zpopmax, .zmpop, .bzmpop,
            .srandmember, .zrandmember:
            if metadata.hasOneKey, arguments.count == 2 { return 1 }
            return metadata.effortUs(arguments, on: storedSourceSize()) + 1
        case .lmove, .rpoplpush, .blmove, .brpoplpush:
            guard let value = unsafe readableValue(arguments[1], in: context.table),
                value.kind == .list
            else {
                return 1
            }
            let list = unsafe ListEncoding(value.bytes)
            let last = unsafe list.used - list.offset(before: list.used)
            return unsafe max(list.element(at: 0).next, last) / 256 + 1
        case .setbit, .setrange, .bitfield, .bitfieldRO:
            let bytes = touchedByteRange() ?? 0..<0
            let padding = bytes.lowerBound - storedSourceSize().bytes
            return (bytes.count + (metadata.flags.contains(.write) ? max(0, padding) : 0)) / 256 + 1
        case .pfadd: return arguments.count / 2 + 1
        case .pfcount, .pfmerge: return 50 * arguments.count
        case .geoadd: return 2 * arguments.count
        case .geopos, .geohash, .geodist: return 4 * arguments.count
        case .geosearch, .geosearchstore, .georadius, .georadiusRO, .georadiusbymember,
            .georadiusbymemberRO:
            return geoSearchEffortUs()
        default:
            if metadata.slices == .list { return listWalkEffortUs() }
            if metadata.slices == .members { return collectionEffortUs() }
            guard metadata.flags.contains(.costly) else { return arguments.count / 2 + 1 }
            return metadata.effortUs(arguments, on: storedSourceSize()) + 1
        }
    }

    /// The stored size of a command's keys on this shard, without the key that it only writes.
    public func storedSourceSize() -> ValueSize {
        var size = ValueSize()
        let target = metadata.targetKeyIndex(arguments)
        for index in metadata.keyIndices(in: arguments) where index != target {
            guard let value = unsafe readableValue(arguments[index], in: context.table) else {
                continue
            }
            size.bytes += unsafe value.bytes.count
            if value.kind == .list { size.count += unsafe ListEncoding(value.bytes).count }
            if value.kind.hasMembers { size.count += unsafe Members(value.bytes).count }
        }
        return size
    }

    /// A command may visit all members of its collections, or only those that it returns.
    private func collectionEffortUs() -> Int {
        // The command is refused at once. It must not wait with its target locked.
        if metadata.storesResult, !mayOverwrite(arguments[1]) { return 1 }
        // Members processed per microsecond.
        let speed = metadata.hasOneKey && !metadata.flags.contains(.write) ? 32 : 4
        var effort = 0
        for index in metadata.keyIndices(in: arguments) {
            guard let members = readableMembers(arguments[index], in: context.table) else {
                continue
            }
            // A reply or a result copies about 4 KiB per microsecond.
            let copyUs = members.bytes / 4096
            let isMany = members.count / speed + copyUs > Self.longEffortUs
            let count = unsafe isMany && metadata.hasOneKey ? affectedMemberCount(in: members) : nil
            let visited = count ?? members.count
            effort += visited / speed + 1
            if copyUs > 0 { effort += copyUs * visited / max(1, members.count) }
            if unsafe members.hasExpired(at: store.wallMs) { effort += members.count }
        }
        return max(1, effort)
    }

    private func listWalkEffortUs() -> Int {
        guard let record = unsafe readableRecord(arguments[1]), unsafe record.kind == .list else {
            return 1
        }
        let count = unsafe ListEncoding(record.value).count
        let used = unsafe ListEncoding(record.value).used
        let hasRange = metadata.command == .lrange || metadata.command == .ltrim
        if metadata.command == .lindex || metadata.command == .lset || hasRange,
            let index = RESPNumber.parseInteger(arguments[2])
        {
            var fromStart = index < 0 ? Int64(count) + index : index
            guard fromStart < Int64(count) else { return 1 }
            if hasRange {
                fromStart = max(0, fromStart)
                guard let last = RESPNumber.parseInteger(arguments[3]) else { return 1 }
                let end = min(Int64(count) - 1, last < 0 ? Int64(count) + last : last) + 1
                guard end > fromStart else { return 1 }
                // Both ends of the range are searched from the nearer end of the list.
                let walked =
                    min(fromStart, Int64(count) - fromStart) + min(end, Int64(count) - end)
                let copies = metadata.command == .lrange || fromStart > 0 && end < Int64(count)
                let copied = copies ? Int(end - fromStart) * used / count : 0
                return Int(walked) / 128 + copied / 4096 + 1
            }
            guard fromStart >= 0 else { return 1 }
            return Int(min(fromStart, Int64(count) - fromStart)) / 256 + 1
        }
        return count / 128 + used / 4096 + 1
    }
}

extension CommandMetadata {
    /// How many times its estimate the command may take. That of a command with slices only decides
    /// when to slice, and assumes that all data is in the cache.
    public var uncachedEffortFactor: Int {
        guard isSliced else { return 1 }
        return flags.contains(.write) ? 16 : 8
    }

    /// The microseconds that the command takes if it goes through all of values of this size.
    public func effortUs(_ arguments: RESPArguments, on size: ValueSize) -> Int {
        let copyUs = size.bytes / 256
        switch command {
        case .sort, .sortRO:
            // A pattern may name keys of any size. `SortBudget` limits what is copied from them.
            let patterns = (1..<arguments.count).count { arguments[$0].contains(UInt8(ascii: "*")) }
            return copyUs + size.count * (1 + 3 * patterns)
        case .dump: return 2 * copyUs + size.count / 4
        // What these do depends on their arguments, or has a limit of its own.
        case .xread, .xreadgroup, .xtrim, .xdel, .xgroup, .xack, .xclaim, .xautoclaim: return 0
        case .bitcount: return size.bytes / 2048
        case .lpop, .rpop, .lmpop, .blmpop, .spop, .zpopmin, .zpopmax, .zmpop, .bzmpop,
            .hrandfield, .srandmember, .zrandmember:
            return popEffortUs(arguments, from: size)
        // These use one element, or remove each element only once.
        case .lmove, .rpoplpush, .blmove, .brpoplpush, .ltrim, .zremrangebyrank, .zremrangebyscore,
            .zremrangebylex, .geoadd, .geopos, .geohash, .geodist, .pfadd, .pfcount, .strlen,
            .getrange, .substr, .object, .bitfieldRO:
            return size.bytes / max(1, size.count) / 4096
        case .copy, .rename, .renamenx, .move, .lrem, .linsert: return copyUs + size.count / 64
        case .lset:
            let index = RESPNumber.parseInteger(arguments[2]) ?? 0
            return min(size.count, Int(clamping: index.magnitude)) / 32
        case .restore: return restoreEffortUs(arguments)
        default:
            let isWalk =
                isSliced && hasOneKey || command == .hscan || command == .sscan || command == .zscan
            return isWalk ? size.bytes / 4096 + size.count / 32 : copyUs + 2 * size.count
        }
    }

    /// A short payload can have a million elements, because its strings may be compressed.
    private func restoreEffortUs(_ arguments: RESPArguments) -> Int {
        let payload = arguments[3]
        // The first byte is the type: a string, a plain collection, or a compact one.
        let type = payload.first ?? 0
        if type == 0 {
            // A string's lengths come first.
            let unpacked = RDBPayload.unpackedBytes(in: payload.extracting(first: 32))
            return max(arguments.packedBytes, unpacked) / 128
        }
        let effortUs = arguments.packedBytes * (type <= 5 ? 40 : 256) / 128
        guard effortUs <= Call.commandEffortUsMax else { return effortUs }
        return max(effortUs, RDBPayload.unpackedBytes(in: payload) / (type <= 5 ? 128 : 4))
    }

    /// Pops and random draws cost as much as they take. A negative count draws with repetition,
    /// and one member that arrives later in a transaction is enough for that.
    private func popEffortUs(_ arguments: RESPArguments, from size: ValueSize) -> Int {
        guard
            hasOneKey ? arguments.count > 2 : arguments[arguments.count - 2].equalsOption("count"),
            let requested = RESPNumber.parseInteger(arguments[hasOneKey ? 2 : arguments.count - 1])
        else { return 0 }
        let repeats = requested < 0 && !flags.contains(.write)
        let count = Int(min(requested.magnitude, UInt64(repeats ? 1 << 26 : size.count)))
        let copyUs = count * (size.bytes / max(1, size.count)) / 256
        switch command {
        case .lpop, .rpop, .lmpop, .blmpop: return count / 16 + copyUs
        default: return 2 * count + copyUs
        }
    }

    /// The position of the key that the command fills from its other keys.
    public func targetKeyIndex(_ arguments: RESPArguments) -> Int? {
        switch command {
        case .copy, .rename, .renamenx, .bitop: 2
        case .geosearchstore, .pfmerge: 1
        case .sort, .georadius, .georadiusbymember:
            keyIndices(in: arguments).first.flatMap { $0 > 1 ? $0 : nil }
        default: storesResult ? 1 : nil
        }
    }

    /// Whether the command may add values to the journal. Deletions and expiries do not.
    public var mayJournalMuch: Bool {
        flags.contains(.write) && !flags.isDisjoint(with: [.denyoom, .costly])
    }
}
