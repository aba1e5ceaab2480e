import Safety
import Keyspace
import Storage
import Wire

/// Finds the function of each command.
extension Call {
    /// Runs the whole command, and writes its reply.
    public func run() {
        invariant(context.step == .whole, "one step of a command was run as the whole command")
        if facts.flags.contains(.readsFields), store.keyspace.hasExpiringFields { expireFields() }
        switch facts.command {
        // Strings.
        case .get: get()
        case .set: set()
        case .setnx: setIfAbsent()
        case .setex: setExpiring(unitMs: 1000)
        case .psetex: setExpiring(unitMs: 1)
        case .getset: getSet()
        case .getdel: getDelete()
        case .getex: getExpiring()
        case .mget: getMany()
        case .mset: setMany(onlyNew: false)
        case .msetnx: setMany(onlyNew: true)
        case .append: append()
        case .strlen: stringLength()
        case .getrange, .substr: getRange()
        case .setrange: setRange()
        case .incr: increment(by: 1)
        case .decr: increment(by: -1)
        case .incrby: incrementBy(isNegative: false)
        case .decrby: incrementBy(isNegative: true)
        case .incrbyfloat: incrementByFloat()
        case .lcs: longestCommonSubsequence()
        // Bits and HyperLogLogs.
        case .setbit: setBit()
        case .getbit: getBit()
        case .bitcount: countBits()
        case .bitpos: findBit()
        case .bitop: combineBits()
        case .bitfield, .bitfieldRO: bitField()
        case .pfadd: addToEstimate()
        case .pfcount: words.count == 2 ? countEstimate() : countUnion()
        case .pfmerge: mergeEstimates()
        case .pfselftest: testEstimates()
        case .pfdebug: debugEstimate()
        // Keys.
        case .del, .unlink: delete()
        case .exists, .touch: countKeys()
        case .type: type()
        case .move: move()
        case .dump: dump()
        case .restore: restore()
        case .randomkey: randomKey()
        case .scan: scan()
        case .object: object()
        case .sort, .sortRO: sort()
        case .expire: expire(unitMs: 1000, isRelative: true)
        case .pexpire: expire(unitMs: 1, isRelative: true)
        case .expireat: expire(unitMs: 1000, isRelative: false)
        case .pexpireat: expire(unitMs: 1, isRelative: false)
        case .ttl: timeLeft(unitMs: 1000, isRelative: true)
        case .pttl: timeLeft(unitMs: 1, isRelative: true)
        case .expiretime: timeLeft(unitMs: 1000, isRelative: false)
        case .pexpiretime: timeLeft(unitMs: 1, isRelative: false)
        case .persist: persist()
        case .dbsize:
            if mayReadTable() { out.writeInteger(store.keyspace.recordCount(of: context.table)) }
        case .flushdb, .flushall: flush()
        // Lists.
        case .lpush: push(atFront: true, onlyExisting: false)
        case .rpush: push(atFront: false, onlyExisting: false)
        case .lpushx: push(atFront: true, onlyExisting: true)
        case .rpushx: push(atFront: false, onlyExisting: true)
        case .lpop: pop(fromFront: true)
        case .rpop: pop(fromFront: false)
        case .llen: if let list = lookList() { out.writeInteger(list.count) }
        case .lrange: listRange()
        case .lmove, .rpoplpush, .blmove, .brpoplpush: moveElement()
        case .lmpop: popElements(waitsMs: nil)
        case .blpop, .brpop, .blmpop, .bzpopmin, .bzpopmax, .bzmpop: popOrWait()
        // Hashes.
        case .hget, .hmget, .hexists, .hlen, .hstrlen: readHash()
        case .hset, .hmset: setFields()
        case .hsetnx: setNewField()
        case .hdel: removeMembers(.hash, .hdel)
        case .hincrby: increaseField()
        case .hincrbyfloat: increaseFieldByFloat()
        case .hrandfield: randomMembers(.hash)
        case .hscan: scanMembers(.hash)
        case .hexpire, .hpexpire, .hexpireat, .hpexpireat: setFieldExpiry()
        case .httl, .hpttl, .hexpiretime, .hpexpiretime: readFieldExpiry()
        case .hpersist: persistFields()
        // Sets.
        case .scard, .sismember, .smismember: readSet()
        case .sadd: addMembers()
        case .srem: removeMembers(.set, .srem)
        case .spop: popMembers()
        case .smove: moveMember()
        case .srandmember: randomMembers(.set)
        case .sscan: scanMembers(.set)
        // Sorted sets and geo commands.
        case .zcard, .zscore, .zmscore, .zrank, .zrevrank, .zcount, .zlexcount: readScores()
        case .zadd: addScores()
        case .zincrby: increaseScore()
        case .zrem: removeMembers(.sortedSet, .zrem)
        case .zpopmin, .zpopmax: popScores()
        case .zmpop: popFromFirst(waitsMs: nil)
        case .zrandmember: randomMembers(.sortedSet)
        case .zscan: scanMembers(.sortedSet)
        case .geoadd: addPlaces()
        case .geopos, .geohash: showPlaces()
        case .geodist: placesDistance()
        case .geosearch, .geosearchstore, .georadius, .georadiusRO, .georadiusbymember,
            .georadiusbymemberRO:
            searchPlaces()
        // Streams.
        case .xadd: addEntry()
        case .xlen: streamLength()
        case .xread, .xreadgroup: readStreams()
        case .xtrim: trimStream()
        case .xdel: deleteEntries()
        case .xsetid: setStreamID()
        case .xinfo: streamInfo()
        case .xgroup: manageGroups()
        case .xack: acknowledge()
        case .xpending: listPending()
        case .xclaim: claimEntries()
        case .xautoclaim: claimIdleEntries()
        // The server.
        case .ping where words.count > 2: out.wrongArity(.ping)
        case .ping where words.count == 1: out.writeSimpleString("PONG")
        case .ping, .echo: out.writeBulk(words[1])
        case .command: commandCommand()
        case .debug: debug()
        default: runAllSlices()
        }
    }

    /// Runs a command that could pause, without a pause. It stops early if its reply finds no room.
    private func runAllSlices() {
        switch facts.slices {
        case .none: invariant(false, "a command has no function")
        case .list:
            var walk = ListWalk()
            _ = continueWalk(&walk, steps: .max)
        case .keys:
            var walk = KeysWalk()
            _ = continueWalk(&walk, steps: .max)
        case .members:
            var walk = MembersWalk()
            walk.limitsBytes = !facts.flags.contains(.write)
            while !continueWalk(&walk) {
                guard walk.limitsBytes, !out.isFull else { return }
                walk.steps = .max
            }
        }
    }

    /// Continues a command for at most `steps` elements. True: the reply is complete.
    private func continueWalk(_ walk: inout ListWalk, steps: Int) -> Bool {
        switch facts.command {
        case .lindex: return listIndex(&walk, steps)
        case .lset: return listSet(&walk, steps)
        case .ltrim: return listTrim(&walk, steps)
        case .linsert: return listInsert(&walk, steps)
        case .lrem: return listRemove(&walk, steps)
        case .lpos: return listPosition(&walk, steps)
        case .lrange: return listRange(&walk, steps)
        default:
            invariant(false, "not a command that looks for a place in a list")
            return true
        }
    }

    /// Continues a command for as many members as `walk.steps` allows. True: the reply is complete.
    private func continueWalk(_ walk: inout MembersWalk) -> Bool {
        // Gathering keeps the target locked, so check the client's permission first.
        if !walk.hasBegun, facts.storesResult, !mayOverwrite(words[1]) {
            out.writeError(RedisError.noPermission)
            return true
        }
        switch facts.command {
        case .hgetall, .hkeys, .hvals, .smembers: return readAll(&walk)
        case .sinter, .sunion, .sdiff: return combineSets(&walk)
        case .sinterstore, .sunionstore, .sdiffstore: return storeSets(&walk)
        case .sintercard, .zintercard: return countIntersection(&walk)
        case .zunion, .zinter, .zdiff, .zunionstore, .zinterstore, .zdiffstore:
            return combineScores(&walk)
        case .zremrangebyrank, .zremrangebyscore, .zremrangebylex: return removeRange(&walk)
        case .xrange, .xrevrange: return streamRange(&walk)
        case .copy: return copy(&walk)
        case .rename, .renamenx:
            return rename(&walk, onlyNew: facts.command == .renamenx)
        case .zrange, .zrangestore, .zrevrange, .zrangebyscore, .zrevrangebyscore, .zrangebylex,
            .zrevrangebylex:
            return scoreRange(&walk)
        default:
            invariant(false, "a command that goes through members has no function")
            return true
        }
    }

    // MARK: Slices

    /// List elements, or keys, that are processed between two readings of the clock.
    private static var stepElements: Int { 8192 }
    private static var stepKeys: Int { 256 }
    /// How many members are processed between two readings of the clock: when they are only read,
    /// and when they are changed or looked up in other collections.
    private static var stepMembers: Int { 1024 }
    private static var stepChanges: Int { 512 }
    /// How many members a step adds to a result, or stores from it.
    private static var stepGathered: Int { 256 }
    private static var stepMembersMin: Int { 16 }

    /// Runs one slice of a long command. True: the reply is complete.
    public func step(_ walk: inout ListWalk) -> Bool {
        continueWalk(&walk, steps: Self.stepElements)
    }

    public func step(_ walk: inout KeysWalk) -> Bool {
        // A long pattern may be compared at every position of a long key.
        let length = max(8, words[1].count)
        return continueWalk(&walk, steps: max(1, Self.stepKeys * 64 / (length * length)))
    }

    /// Unless `mayStore` is set, the command pauses before it stores its result.
    public func step(_ walk: inout MembersWalk, mayStore: Bool) -> Bool {
        walk.isSliced = true
        walk.limitsBytes = true
        walk.mayStore = mayStore
        walk.steps = membersPerStep(walk)
        return continueWalk(&walk)
    }

    /// Each step looks up all sources again. So a step of a union visits at least as many members
    /// as there are sources. Otherwise a union of many keys would take quadratic time.
    private func membersPerStep(_ walk: MembersWalk) -> Int {
        if facts.hasOneKey {
            return facts.flags.contains(.write) ? Self.stepChanges : Self.stepMembers
        }
        if walk.isChanging { return Self.stepGathered }
        let sourceCount = max(1, walk.combination?.places.count ?? words.count)
        if walk.isGathered || walk.combination?.searchesAllSources == false {
            return max(Self.stepGathered, sourceCount)
        }
        return max(Self.stepMembersMin, Self.stepChanges / sourceCount)
    }
}
