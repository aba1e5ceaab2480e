import Storage
import Buffers
import Glibc
import Keyspace
import Machine
import Wire

/// Executes commands on the shard that owns all of their keys. The reply goes into `out`.
extension Shard {
    mutating func execute(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        countCommand(facts)
        if facts.flags.contains(.costly) || words.count > 16 || store.isJournalBehind,
            context.step == .whole, refusesWork(facts, words, context, into: &out)
        {
            return
        }
        let start = out.count
        limitReply(facts, context, &out)
        store.commandClient = context.client
        if context.step == .whole {
            let startNs = isMeasured(facts) ? Clock.monotonicNs() : 0
            let isTogether =
                facts.flags.contains(.writesSeveralKeys) && mayWriteSeveral(facts, words)
            if isTogether { store.beginAtomicWrites() }
            // `executeWhole` is too large to be inlined, and a call costs 28 instructions.
            switch facts.command {
            case .get: get(words, context, into: &out)
            case .set: set(words, context, into: &out)
            default: executeWhole(facts, words, context, into: &out)
            }
            if isTogether { store.endAtomicWrites() }
            if startNs != 0 { noteDuration(facts, words, since: startNs) }
        } else {
            turn.isClockDue = true
            executeStep(facts, words, context, into: &out)
        }
        store.commandClient = Store.noCommand
        announceChanges()
        out.countMax = 0
        if out.count &- start > ReplyMemory.copiedBytesMax || out.isFull {
            turn.isClockDue = true
            settleReply(facts, from: start, &out)
        }
    }

    mutating func executeWhole(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        switch facts.command {
        case .get: get(words, context, into: &out)
        case .set: set(words, context, into: &out)
        case .setnx: setIfAbsent(words, context, into: &out)
        case .setex: setExpiring(words, context, .setex, unitMs: 1000, into: &out)
        case .psetex: setExpiring(words, context, .psetex, unitMs: 1, into: &out)
        case .getset: getSet(words, context, into: &out)
        case .getdel: getDelete(words, context, into: &out)
        case .getex: getExpiring(words, context, into: &out)
        case .mget: getMany(words, context, into: &out)
        case .mset: setMany(words, context, onlyNew: false, into: &out)
        case .msetnx: setMany(words, context, onlyNew: true, into: &out)
        case .append: append(words, context, into: &out)
        case .strlen: stringLength(words, context, into: &out)
        case .getrange, .substr: getRange(words, context, into: &out)
        case .setrange: setRange(words, context, into: &out)
        case .incr: increment(words, context, by: 1, into: &out)
        case .decr: increment(words, context, by: -1, into: &out)
        case .incrby: incrementBy(words, context, isNegative: false, into: &out)
        case .decrby: incrementBy(words, context, isNegative: true, into: &out)
        case .incrbyfloat: incrementByFloat(words, context, into: &out)
        case .setbit, .getbit, .bitcount, .bitpos, .bitop, .bitfield, .bitfieldRO:
            bits(facts, words, context, into: &out)
        case .lcs: commonText(words, context, into: &out)
        case .pfadd, .pfcount, .pfmerge, .pfdebug, .pfselftest:
            hyperLogLog(facts, words, context, into: &out)
        case .sort, .sortRO: sort(facts, words, context, into: &out)
        case .move: move(words, context, into: &out)
        case .geoadd, .geodist, .geohash, .geopos, .geosearch, .geosearchstore, .georadius,
            .georadiusRO, .georadiusbymember, .georadiusbymemberRO:
            places(facts, words, context, into: &out)
        case .del, .unlink: delete(words, context, into: &out)
        case .exists, .touch: countKeys(words, context, into: &out)
        case .type: type(words, context, into: &out)
        case .rename, .renamenx, .copy: walkMembers(facts, words, context, into: &out)
        case .dump: dump(words, context, into: &out)
        case .restore: restore(words, context, into: &out)
        case .randomkey: randomKey(context, into: &out)
        case .keys:
            var walk = KeysWalk()
            _ = continueWalk(&walk, words, context, steps: .max, into: &out)
        case .scan: scan(words, context, into: &out)
        case .object: object(words, context, into: &out)
        case .expire: expire(words, context, unitMs: 1000, isRelative: true, facts, into: &out)
        case .pexpire: expire(words, context, unitMs: 1, isRelative: true, facts, into: &out)
        case .expireat: expire(words, context, unitMs: 1000, isRelative: false, facts, into: &out)
        case .pexpireat: expire(words, context, unitMs: 1, isRelative: false, facts, into: &out)
        case .ttl: timeLeft(words, context, unitMs: 1000, isRelative: true, into: &out)
        case .pttl: timeLeft(words, context, unitMs: 1, isRelative: true, into: &out)
        case .expiretime: timeLeft(words, context, unitMs: 1000, isRelative: false, into: &out)
        case .pexpiretime: timeLeft(words, context, unitMs: 1, isRelative: false, into: &out)
        case .persist: persist(words, context, into: &out)
        case .lpush, .rpush, .lpushx, .rpushx, .lpop, .rpop, .llen, .lrange, .lindex, .lset,
            .ltrim, .lrem, .linsert, .lpos, .lmove, .rpoplpush:
            list(facts, words, context, into: &out)
        case .hset, .hsetnx, .hget, .hmget, .hmset, .hgetall, .hdel, .hexists, .hlen, .hkeys,
            .hvals, .hincrby, .hincrbyfloat, .hstrlen, .hrandfield, .hscan, .hexpire, .hpexpire,
            .hexpireat, .hpexpireat, .httl, .hpttl, .hexpiretime, .hpexpiretime, .hpersist:
            hash(facts, words, context, into: &out)
        case .sadd, .srem, .smembers, .sismember, .smismember, .scard, .spop, .srandmember, .smove,
            .sscan, .sinter, .sintercard, .sinterstore, .sunion, .sunionstore, .sdiff, .sdiffstore:
            set(facts, words, context, into: &out)
        case .zadd, .zincrby, .zrem, .zcard, .zscore, .zmscore, .zrank, .zrevrank, .zcount,
            .zlexcount, .zrange, .zrangestore, .zrangebyscore, .zrangebylex, .zrevrange,
            .zrevrangebyscore, .zrevrangebylex, .zpopmin, .zpopmax, .zmpop, .zrandmember, .zscan,
            .zremrangebyrank, .zremrangebyscore, .zremrangebylex, .zunion, .zunionstore, .zinter,
            .zinterstore, .zintercard, .zdiff, .zdiffstore:
            sortedSet(facts, words, context, into: &out)
        case .lmpop, .blpop, .brpop, .blmove, .brpoplpush, .blmpop, .bzpopmin, .bzpopmax, .bzmpop:
            blocking(facts, words, context, into: &out)
        case .ping: ping(words, into: &out)
        case .echo: unsafe out.bulk(words[1])
        case .dbsize:
            if mayReadTable(context, into: &out) {
                out.integer(store.keyspace.count(of: context.table))
            }
        case .flushdb, .flushall: flush(facts, words, context, into: &out)
        case .publish: publish(words, into: &out)
        case .pubsub: pubsubCommand(words, into: &out)
        case .spublish: publishSharded(words, into: &out)
        case .slowlog: slowLog(words, into: &out)
        case .latency: latency(words, into: &out)
        case .memory: memory(words, context, into: &out)
        case .debug: debug(words, context, into: &out)
        case .command, .info, .config, .time, .bgsave, .lastsave, .bgrewriteaof, .role,
            .replicaof, .slaveof, .cluster, .wait:
            serverCommand(facts, words, into: &out)
        case .readonly, .readwrite: out.error("ERR Command not allowed inside a transaction")
        case .script: scriptCommand(words, context.asker, into: &out)
        case .function: functionCommand(words, into: &out)
        case .multi, .exec, .discard, .watch, .unwatch, .subscribe, .unsubscribe, .psubscribe,
            .punsubscribe, .ssubscribe, .sunsubscribe, .hello, .auth, .select, .quit, .reset,
            .client, .save, .monitor, .acl, .eval, .evalsha, .evalRO, .evalshaRO, .fcall, .fcallRO:
            invariant(false, "a session command was executed without a session")
        }
    }

    private mutating func ping(_ words: RESPWords, into out: inout RESPWriter) {
        switch words.count {
        case 1: out.simple("PONG")
        case 2: unsafe out.bulk(words[1])
        default: wrongArity(.ping, into: &out)
        }
    }

    // MARK: Reading

    enum Found {
        case record(Record)
        case missing
        /// The error has been written.
        case refused
    }

    /// The key's record, if the client may read it.
    @inline(__always)
    mutating func look(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext, into out: inout RESPWriter
    ) -> Found {
        guard
            let record = unsafe store.keyspace.get(
                Key(context.table, key, store.keyspace.hashing), at: turn.wallMs)
        else {
            store.counts.misses &+= 1
            if unsafe store.reading(context.table, context.asker).admits(key) { return .missing }
            out.error(Self.noPermission)
            return .refused
        }
        if !store.shows(record, to: context.asker) {
            out.error(Self.noPermission)
            return .refused
        }
        store.counts.hits &+= 1
        noteRead(record)
        return .record(record)
    }

    /// Whether the client may read from the table at all; if not, the error has been written.
    @inline(__always)
    mutating func mayReadTable(_ context: RESPContext, into out: inout RESPWriter) -> Bool {
        let all = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        if unsafe store.reading(context.table, context.asker).admits(prefix: all) { return true }
        out.error(Self.noPermission)
        return false
    }

    /// A reply that reveals a record must wait until the record is on disk.
    @inline(__always)
    mutating func noteRead(_ record: Record) {
        if store.commitPoint.waitsForDisk, record.stamp > store.commitPoint.syncedStamp {
            store.revealedWrite = store.keyspace.position
        }
    }

    /// The text of a value that is not a list. Valid until the next change or the next call.
    @inline(__always)
    mutating func text(_ record: Record) -> UnsafeRawBufferPointer {
        if record.kind != .json { return unsafe record.value }
        return unsafe jsonText(record.value)
    }

    /// A JSON string becomes its decoded characters. Other JSON stays as it is.
    @inline(never)
    mutating func jsonText(_ value: UnsafeRawBufferPointer) -> UnsafeRawBufferPointer {
        guard value.count >= 2, unsafe value[0] == UInt8(ascii: "\"") else { return unsafe value }
        if value.count > ReplyMemory.copiedBytesMax { turn.isClockDue = true }
        let inner = unsafe UnsafeRawBufferPointer(rebasing: value[1..<(value.count - 1)])
        let backslash = unsafe memchr(inner.baseAddress.unsafelyUnwrapped, 0x5C, inner.count)
        if unsafe backslash == nil { return unsafe inner }
        let resp = unsafe resp
        let room = unsafe resp.pointee.text.take(JSONString.decodedCountMax(value))
        let count = unsafe JSONString.decode(value, into: room) ?? 0
        return unsafe UnsafeRawBufferPointer(rebasing: room[..<count])
    }

    // MARK: Writing

    static var noPermission: StaticString { "NOPERM No permissions to access a key" }
    static var overQuota: StaticString {
        "OOM this write would exceed the owner's quota of keys or bytes"
    }
    static var wrongType: StaticString {
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    }
    static var notInteger: StaticString { "ERR value is not an integer or out of range" }
    static var syntaxError: StaticString { "ERR syntax error" }

    /// Executes a write and notes its log position, because the reply reveals the write. False: the
    /// write was refused, and the error has been written.
    @inline(__always)
    mutating func write(
        _ command: borrowing Command, _ context: RESPContext, _ event: KeyEvent?,
        into out: inout RESPWriter
    ) -> Bool {
        let reply = store.change(command)
        switch reply.status {
        case .created, .updated, .deleted:
            store.revealedWrite = reply.position
            if let event { unsafe store.note(event, command.key.bytes, in: context.table) }
            return true
        case .found, .missing, .conditionFailed: return true
        default:
            writeFailure(reply.status, into: &out)
            return false
        }
    }

    @inline(never)
    mutating func writeFailure(_ status: Reply.Status, into out: inout RESPWriter) {
        switch status {
        case .notOwner: out.error(Self.noPermission)
        case .outOfMemory:
            out.error("OOM command not allowed when used memory > 'maxmemory'.")
        case .tooLarge where store.isInCluster, .grownTooLarge where store.isInCluster:
            out.error(
                "ERR a key is 1 to 1024 bytes, and a value in a cluster at most 14 MiB (a list: 7)")
        case .overQuota: out.error(Self.overQuota)
        case .tooLarge: out.error("ERR a key is 1 to 1024 bytes")
        case .grownTooLarge: out.error("ERR a list has at most 256 MiB, and a string 512 MiB")
        case .unwritable:
            out.error(
                "MISCONF The node cannot write to its disk, so it takes no writes; see /ready")
        default: out.error("ERR the write was refused")
        }
    }

    /// A command for the store, on behalf of the client in `context`.
    @inline(__always)
    mutating func command(
        _ kind: Command.Kind, _ key: UnsafeRawBufferPointer, _ context: RESPContext,
        value: Value = .none, expiry: Expiry = .never, condition: Condition = .none
    ) -> Command {
        let reach = unsafe store.writing(context.table, context.asker).reach(at: key)
        return unsafe Command(
            kind, Key(context.table, key, store.keyspace.hashing), by: context.asker.author,
            reach: reach, value: value, expiry: expiry, condition: condition)
    }

    /// Parses an integer. nil: the error has been written.
    @inline(__always)
    mutating func integer(_ word: UnsafeRawBufferPointer, into out: inout RESPWriter) -> Int64? {
        if let number = unsafe RESPNumber.integer(word) { return number }
        out.error(Self.notInteger)
        return nil
    }
}

extension UnsafeRawBufferPointer {
    @inline(__always)
    func isSame(as other: UnsafeRawBufferPointer) -> Bool {
        guard count == other.count else { return false }
        guard let one = baseAddress, let two = other.baseAddress, count > 0 else { return true }
        return unsafe memcmp(one, two, count) == 0
    }

    /// Whether the word is this option, in upper or lower case. `option` must be in lower case.
    @inline(__always)
    func isOption(_ option: StaticString) -> Bool {
        guard count == option.utf8CodeUnitCount else { return false }
        for place in 0..<count {
            let byte = unsafe self[place]
            let lower = byte &- 0x41 < 26 ? byte | 0x20 : byte
            if unsafe lower != option.utf8Start[place] { return false }
        }
        return true
    }
}
