/// All supported commands, by the names that clients use.
public enum RESPCommand: String, CaseIterable, Sendable, BitwiseCopyable {
    // Strings.
    case get, set, setnx, setex, psetex, getset, getdel, getex, mget, mset, msetnx, append, strlen
    case getrange, substr, setrange, incr, decr, incrby, decrby, incrbyfloat
    case setbit, getbit, bitcount, bitpos, bitop, bitfield, lcs
    case bitfieldRO = "bitfield_ro"
    case pfadd, pfcount, pfmerge, pfdebug, pfselftest
    // Keys.
    case move, sort
    case sortRO = "sort_ro"
    case del, unlink, exists, type, touch, rename, renamenx, copy, dump, restore, randomkey, keys
    case scan, object
    case expire, pexpire, expireat, pexpireat, ttl, pttl, expiretime, pexpiretime, persist, wait
    // Lists.
    case lpush, rpush, lpushx, rpushx, lpop, rpop, llen, lrange, lindex, lset, ltrim, lrem, linsert
    case lpos, lmove, rpoplpush, lmpop, blpop, brpop, blmove, brpoplpush, blmpop
    // Hashes.
    case hset, hsetnx, hget, hmget, hmset, hgetall, hdel, hexists, hlen, hkeys, hvals, hincrby
    case hincrbyfloat, hstrlen, hrandfield, hscan
    case hexpire, hpexpire, hexpireat, hpexpireat, httl, hpttl, hexpiretime, hpexpiretime, hpersist
    // Sets.
    case sadd, srem, smembers, sismember, smismember, scard, spop, srandmember, smove, sscan
    case sinter, sintercard, sinterstore, sunion, sunionstore, sdiff, sdiffstore
    // Sorted sets.
    case zadd, zincrby, zrem, zcard, zscore, zmscore, zrank, zrevrank, zcount, zlexcount, zrange
    case zrangestore, zrangebyscore, zrangebylex, zrevrange, zrevrangebyscore, zrevrangebylex
    case zpopmin, zpopmax, zmpop, zrandmember, zscan, zremrangebyrank, zremrangebyscore
    case zremrangebylex, zunion, zunionstore, zinter, zinterstore, zintercard, zdiff, zdiffstore
    case bzpopmin, bzpopmax, bzmpop
    // Geospatial indexes.
    case geoadd, geodist, geohash, geopos, geosearch, geosearchstore, georadius, georadiusbymember
    case georadiusRO = "georadius_ro"
    case georadiusbymemberRO = "georadiusbymember_ro"
    // Streams.
    case xadd, xlen, xrange, xrevrange, xread, xtrim, xdel, xsetid, xinfo
    case xgroup, xreadgroup, xack, xpending, xclaim, xautoclaim
    // Channels.
    case subscribe, unsubscribe, psubscribe, punsubscribe, publish, pubsub
    case ssubscribe, sunsubscribe, spublish
    // Transactions.
    case multi, exec, discard, watch, unwatch
    // Scripts.
    case eval, evalsha, script, fcall, function
    case fcallRO = "fcall_ro"
    case evalRO = "eval_ro"
    case evalshaRO = "evalsha_ro"
    // The connection.
    case ping, echo, hello, auth, select, quit, reset, client, readonly, readwrite
    // The server.
    case command, info, config, dbsize, flushdb, flushall, time, save, bgsave, lastsave
    case bgrewriteaof, role, replicaof, slaveof
    case cluster, slowlog, latency, memory, monitor, acl, debug
}

extension RESPCommand {
    /// Whether the command runs a script, which may call further commands.
    public var runsScript: Bool {
        switch self {
        case .eval, .evalRO, .evalsha, .evalshaRO, .fcall, .fcallRO: true
        default: false
        }
    }
    /// Whether the command names a script by its SHA-1 digest.
    public var namesScript: Bool { self == .evalsha || self == .evalshaRO }
    public var mayWriteByScript: Bool { self == .eval || self == .evalsha || self == .fcall }
}

/// The flags of a command. The names are those that Redis' COMMAND returns.
public struct CommandFlags: OptionSet, Sendable, BitwiseCopyable {
    public let rawValue: UInt32

    @inlinable public init(rawValue: UInt32) { self.rawValue = rawValue }

    // These are computed properties, so that reading one needs no function call.
    @inlinable public static var write: CommandFlags { CommandFlags(rawValue: 1 << 0) }
    @inlinable public static var readonly: CommandFlags { CommandFlags(rawValue: 1 << 1) }
    @inlinable public static var denyoom: CommandFlags { CommandFlags(rawValue: 1 << 2) }
    @inlinable public static var admin: CommandFlags { CommandFlags(rawValue: 1 << 3) }
    @inlinable public static var pubsub: CommandFlags { CommandFlags(rawValue: 1 << 4) }
    @inlinable public static var noscript: CommandFlags { CommandFlags(rawValue: 1 << 5) }
    @inlinable public static var loading: CommandFlags { CommandFlags(rawValue: 1 << 6) }
    @inlinable public static var stale: CommandFlags { CommandFlags(rawValue: 1 << 7) }
    @inlinable public static var fast: CommandFlags { CommandFlags(rawValue: 1 << 8) }
    @inlinable public static var noAuth: CommandFlags { CommandFlags(rawValue: 1 << 9) }
    @inlinable public static var noMulti: CommandFlags { CommandFlags(rawValue: 1 << 10) }
    @inlinable public static var noAsyncLoading: CommandFlags { CommandFlags(rawValue: 1 << 11) }
    @inlinable public static var allowBusy: CommandFlags { CommandFlags(rawValue: 1 << 12) }
    @inlinable public static var skipSlowlog: CommandFlags { CommandFlags(rawValue: 1 << 13) }
    /// Not a Redis flag: the command may empty, stall or expose the whole server.
    @inlinable public static var dangerous: CommandFlags { CommandFlags(rawValue: 1 << 14) }
    /// The command may block its client until data is available.
    @inlinable public static var blocking: CommandFlags { CommandFlags(rawValue: 1 << 17) }
    /// The positions of the keys depend on an argument.
    @inlinable public static var movablekeys: CommandFlags { CommandFlags(rawValue: 1 << 18) }
    /// Not a flag of Redis' list: only the admin may use it or, on a node without an
    /// `ADMIN_PASSWORD`, a connection from the same machine that has not sent AUTH.
    @inlinable public static var adminOnly: CommandFlags { CommandFlags(rawValue: 1 << 15) }
    /// Not a Redis flag: the command may scan a whole long list or long JSON string.
    @inlinable public static var scansValue: CommandFlags { CommandFlags(rawValue: 1 << 16) }

    /// Not a Redis flag: `--scripts everyone` opens the command to all, even if it is `adminOnly`.
    @inlinable public static var scripting: CommandFlags { CommandFlags(rawValue: 1 << 19) }

    /// Not a Redis flag: the command gathers a result, and then stores it under its first key.
    @inlinable public static var storesResult: CommandFlags { CommandFlags(rawValue: 1 << 20) }
    /// Not a Redis flag: the command's writes must reach the journal together.
    @inlinable public static var writesSeveralKeys: CommandFlags { CommandFlags(rawValue: 1 << 21) }
    /// Not a Redis flag: the write does not depend on stored data, so any node of a cluster takes it.
    @inlinable public static var plainWrite: CommandFlags { CommandFlags(rawValue: 1 << 22) }
    /// Not a Redis flag: the values in this write's reply stay in the store, so the reply may be
    /// dropped when memory is short.
    @inlinable public static var keepsValues: CommandFlags { CommandFlags(rawValue: 1 << 23) }
    /// Not a Redis flag: the command is in the group of hashes. No row sets this.
    @inlinable public static var readsFields: CommandFlags { CommandFlags(rawValue: 1 << 25) }

    /// Not a Redis flag: the command's work may depend on stored values, so the node estimates it
    /// first. No row sets this: see `CommandRow.isCostly`.
    @inlinable public static var costly: CommandFlags { CommandFlags(rawValue: 1 << 24) }

    /// The flags that COMMAND reports, in the order of its reply.
    public static let named: [(flag: CommandFlags, name: StaticString)] = [
        (.write, "write"), (.readonly, "readonly"), (.denyoom, "denyoom"), (.admin, "admin"),
        (.pubsub, "pubsub"), (.noscript, "noscript"), (.blocking, "blocking"),
        (.loading, "loading"), (.stale, "stale"),
        (.skipSlowlog, "skip_slowlog"), (.fast, "fast"), (.noAuth, "no_auth"),
        (.noMulti, "no_multi"), (.noAsyncLoading, "no_async_loading"),
        (.movablekeys, "movablekeys"), (.allowBusy, "allow_busy"),
    ]
}

/// The key arguments: every `step`th from `first` to `last`. A negative `last` counts from the end.
/// All zeros means no keys.
public struct CommandKeys: Equatable, Sendable, BitwiseCopyable {
    public var first: Int
    public var last: Int
    public var step: Int
    /// The argument that says how many keys follow it; 0 is none. A negative number stands for one
    /// of the three rules below.
    public var countAt = 0

    /// The first half of the arguments after the keyword STREAMS.
    public static let afterStreams = CommandKeys(first: 0, last: 0, step: 0, countAt: -2)
    /// The argument after a subcommand's name, if there is one.
    public static let secondIfAny = CommandKeys(first: 0, last: 0, step: 0, countAt: -3)
    /// The first argument, and the key after an optional STORE or STOREDIST.
    public static let oneAndStored = CommandKeys(first: 1, last: 1, step: 1, countAt: -1)
    /// All but the first argument.
    public static let fromSecond = CommandKeys(first: 2, last: -1, step: 1)
    public static let none = CommandKeys(first: 0, last: 0, step: 0)
    public static let counted = CommandKeys(first: 0, last: 0, step: 0, countAt: 1)
    public static let countedThird = CommandKeys(first: 0, last: 0, step: 0, countAt: 2)
    /// A destination key, then a count and that many keys.
    public static let oneAndCounted = CommandKeys(first: 1, last: 1, step: 1, countAt: 2)
    /// All but the last argument.
    public static let allButLast = CommandKeys(first: 1, last: -2, step: 1)
    public static let one = CommandKeys(first: 1, last: 1, step: 1)
    public static let two = CommandKeys(first: 1, last: 2, step: 1)
    public static let all = CommandKeys(first: 1, last: -1, step: 1)
    public static let pairs = CommandKeys(first: 1, last: -1, step: 2)
    /// For a subcommand: the key is the argument after the subcommand's name.
    public static let second = CommandKeys(first: 2, last: 2, step: 1)
}

/// How a command runs when it involves several shards.
public enum AcrossShards: UInt32, Sendable {
    /// It never does.
    case none
    /// Each shard runs the command for its own keys, as for MGET.
    case split
    /// Each shard runs the whole command, as for DBSIZE.
    case everyShard
    /// The shard of the first key runs the command with copies of the other records, as for SUNION.
    case lend
    /// One shard reads a record and another writes it, as for RENAME.
    case move
    /// The same for one element of a list, as for LMOVE.
    case moveElement
    /// The keys are tried one after another, as for LMPOP.
    case tryEachKey
    /// The coordinator has steps for this command alone.
    case custom
}

/// What a long command goes through, with pauses for other requests.
public enum Slices: UInt32, Sendable {
    /// The command cannot pause.
    case none
    case list, members, keys
}

public enum CommandGroup: String, CaseIterable, Sendable {
    case string, generic, list, hash, set
    case sortedSet = "sorted-set"
    case stream, geo, bitmap, hyperloglog
    case pubsub, transactions, scripting, connection, server, cluster
}

/// The single description of a command. Parsing, COMMAND and its subcommands, the command line's
/// hints and help, and docs/reference/commands.md all use it.
public struct CommandRow: Sendable {
    /// nil for a subcommand.
    public let command: RESPCommand?
    /// In lower case. A subcommand's name does not include its parent's.
    public let name: String
    /// The number of arguments, including the name. -N means at least N.
    public let arity: Int
    public let flags: CommandFlags
    public let keys: CommandKeys
    public let group: CommandGroup
    /// The Redis version that introduced the command. If Redis lacks it, the version that INFO reports.
    public let since: String
    /// The syntax of the arguments, for people: `key value [NX|XX]`.
    public let syntax: String
    public let summary: String
    public let complexity: String
    public let acrossShards: AcrossShards
    public let slices: Slices
    public let subcommands: [CommandRow]

    init(
        _ command: RESPCommand, _ arity: Int, _ flags: CommandFlags, _ keys: CommandKeys,
        _ group: CommandGroup, _ since: String, _ syntax: String, _ summary: String,
        _ complexity: String = "O(1)", acrossShards: AcrossShards = .none, slices: Slices = .none,
        subcommands: [CommandRow] = []
    ) {
        self.command = command
        name = command.rawValue
        self.arity = arity
        self.flags = flags
        self.keys = keys
        self.group = group
        self.since = since
        self.syntax = syntax
        self.summary = summary
        self.complexity = complexity
        self.acrossShards = acrossShards
        self.slices = slices
        self.subcommands = subcommands
    }

    init(
        sub name: String, _ arity: Int, _ flags: CommandFlags, _ group: CommandGroup,
        _ since: String, _ syntax: String, _ summary: String, _ complexity: String = "O(1)",
        keys: CommandKeys = .none
    ) {
        command = nil
        self.name = name
        self.arity = arity
        self.flags = flags
        self.keys = keys
        self.group = group
        self.since = since
        self.syntax = syntax
        self.summary = summary
        self.complexity = complexity
        acrossShards = .none
        slices = .none
        subcommands = []
    }

    /// Whether `count` arguments, including the command name, satisfy the arity.
    public func acceptsArgumentCount(_ count: Int) -> Bool {
        arity >= 0 ? count == arity : count >= -arity
    }

    /// The command's ACL categories.
    public var categories: [String] {
        var names: [String] = []
        switch group {
        case .generic: if command != .wait { names.append("@keyspace") }
        default: break
        }
        if name.hasPrefix("flush") || name == "dbsize" { names.append("@keyspace") }
        if flags.contains(.readonly) { names.append("@read") }
        if flags.contains(.write) { names.append("@write") }
        switch group {
        case .string, .list, .hash, .set, .stream: names.append("@" + group.rawValue)
        case .sortedSet: names.append("@sortedset")
        case .geo, .bitmap, .hyperloglog: names.append("@" + group.rawValue)
        default: break
        }
        if flags.contains(.blocking) { names.append("@blocking") }
        if flags.contains(.admin) { names.append("@admin") }
        if flags.contains(.pubsub) { names.append("@pubsub") }
        names.append(flags.contains(.fast) ? "@fast" : "@slow")
        if !flags.isDisjoint(with: [.admin, .dangerous]) { names.append("@dangerous") }
        if (group == .connection && command != .client) || command == .wait {
            names.append("@connection")
        }
        if group == .transactions { names.append("@transaction") }
        if group == .scripting { names.append("@scripting") }
        return names
    }
}
