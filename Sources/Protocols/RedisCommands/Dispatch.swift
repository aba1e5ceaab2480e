import Safety
import Keyspace
import Storage
import Wire

/// Finds the function of each command.
extension Call {
    /// Runs the whole command, and writes its reply.
    public func execute() {
        invariant(context.step == .whole, "one step of a command was run as the whole command")
        if metadata.flags.contains(.readsFields), store.keyspace.hasExpiringFields {
            removeExpiredFields()
        }
        switch metadata.command {
        // Strings.
        case .get: getString()
        case .set: setString()
        case .setnx: setIfAbsent()
        case .setex: setWithExpiry(unitMs: 1000)
        case .psetex: setWithExpiry(unitMs: 1)
        case .getset: getAndSet()
        case .getdel: getAndDelete()
        case .getex: getAndSetExpiry()
        case .mget: getManyStrings()
        case .mset: setManyStrings(onlyNew: false)
        case .msetnx: setManyStrings(onlyNew: true)
        case .append: appendToString()
        case .strlen: replyWithStringLength()
        case .getrange, .substr: getStringRange()
        case .setrange: setStringRange()
        case .incr: increment(by: 1)
        case .decr: increment(by: -1)
        case .incrby: incrementByArgument(isNegative: false)
        case .decrby: incrementByArgument(isNegative: true)
        case .incrbyfloat: incrementByFloat()
        case .lcs: replyWithLongestCommonSubsequence()
        // Bits and HyperLogLogs.
        case .setbit: setBit()
        case .getbit: getBit()
        case .bitcount: countBits()
        case .bitpos: findBit()
        case .bitop: applyBitOperation()
        case .bitfield, .bitfieldRO: runBitFieldOperations()
        case .pfadd: addToHyperLogLog()
        case .pfcount: arguments.count == 2 ? countHyperLogLog() : countHyperLogLogUnion()
        case .pfmerge: mergeHyperLogLogs()
        case .pfselftest: runHyperLogLogSelfTest()
        case .pfdebug: debugHyperLogLog()
        // Keys.
        case .del, .unlink: deleteKeys()
        case .exists, .touch: countExistingKeys()
        case .type: replyWithKeyType()
        case .move: moveKeyToDatabase()
        case .dump: dumpKey()
        case .restore: restoreKey()
        case .randomkey: replyWithRandomKey()
        case .scan: scanKeys()
        case .object: handleObjectCommand()
        case .sort, .sortRO: sortElements()
        case .expire: expireKey(unitMs: 1000, isRelative: true)
        case .pexpire: expireKey(unitMs: 1, isRelative: true)
        case .expireat: expireKey(unitMs: 1000, isRelative: false)
        case .pexpireat: expireKey(unitMs: 1, isRelative: false)
        case .ttl: replyWithTimeToLive(unitMs: 1000, isRelative: true)
        case .pttl: replyWithTimeToLive(unitMs: 1, isRelative: true)
        case .expiretime: replyWithTimeToLive(unitMs: 1000, isRelative: false)
        case .pexpiretime: replyWithTimeToLive(unitMs: 1, isRelative: false)
        case .persist: removeExpiry()
        case .dbsize:
            if mayReadTable() { out.writeInteger(store.keyspace.recordCount(of: context.table)) }
        case .flushdb, .flushall: flushDatabases()
        // Lists.
        case .lpush: pushListElements(atFront: true, onlyExisting: false)
        case .rpush: pushListElements(atFront: false, onlyExisting: false)
        case .lpushx: pushListElements(atFront: true, onlyExisting: true)
        case .rpushx: pushListElements(atFront: false, onlyExisting: true)
        case .lpop: popListElements(fromFront: true)
        case .rpop: popListElements(fromFront: false)
        case .llen: if let list = lookUpList() { out.writeInteger(list.count) }
        case .lrange: replyWithListRange()
        case .lmove, .rpoplpush, .blmove, .brpoplpush: moveListElement()
        case .lmpop: popFromFirstList(waitsMs: nil)
        case .blpop, .brpop, .blmpop, .bzpopmin, .bzpopmax, .bzmpop: popOrBlock()
        // Hashes.
        case .hget, .hmget, .hexists, .hlen, .hstrlen: handleHashRead()
        case .hset, .hmset: setHashFields()
        case .hsetnx: setHashFieldIfAbsent()
        case .hdel: removeMembers(kind: .hash, event: .hdel)
        case .hincrby: incrementHashField()
        case .hincrbyfloat: incrementHashFieldByFloat()
        case .hrandfield: replyWithRandomMembers(.hash)
        case .hscan: scanMembers(.hash)
        case .hexpire, .hpexpire, .hexpireat, .hpexpireat: setFieldExpiry()
        case .httl, .hpttl, .hexpiretime, .hpexpiretime: replyWithFieldExpiry()
        case .hpersist: removeFieldExpiry()
        // Sets.
        case .scard, .sismember, .smismember: handleSetRead()
        case .sadd: addSetMembers()
        case .srem: removeMembers(kind: .set, event: .srem)
        case .spop: popSetMembers()
        case .smove: moveSetMember()
        case .srandmember: replyWithRandomMembers(.set)
        case .sscan: scanMembers(.set)
        // Sorted sets and geo commands.
        case .zcard, .zscore, .zmscore, .zrank, .zrevrank, .zcount, .zlexcount:
            handleSortedSetRead()
        case .zadd: addSortedSetMembers()
        case .zincrby: incrementScore()
        case .zrem: removeMembers(kind: .sortedSet, event: .zrem)
        case .zpopmin, .zpopmax: popSortedSetMembers()
        case .zmpop: popFromFirstSortedSet(waitsMs: nil)
        case .zrandmember: replyWithRandomMembers(.sortedSet)
        case .zscan: scanMembers(.sortedSet)
        case .geoadd: addGeoMembers()
        case .geopos, .geohash: replyWithGeoPositions()
        case .geodist: replyWithGeoDistance()
        case .geosearch, .geosearchstore, .georadius, .georadiusRO, .georadiusbymember,
            .georadiusbymemberRO:
            searchGeoMembers()
        // Streams.
        case .xadd: addStreamEntry()
        case .xlen: replyWithStreamLength()
        case .xread, .xreadgroup: readStreams()
        case .xtrim: trimStream()
        case .xdel: deleteStreamEntries()
        case .xsetid: setLastStreamID()
        case .xinfo: handleXInfoCommand()
        case .xgroup: handleXGroupCommand()
        case .xack: acknowledgeEntries()
        case .xpending: listPendingEntries()
        case .xclaim: claimEntries()
        case .xautoclaim: claimIdleEntries()
        // The server.
        case .ping where arguments.count > 2: out.writeWrongArityError(.ping)
        case .ping where arguments.count == 1: out.writeSimpleString("PONG")
        case .ping, .echo: out.writeBulk(arguments[1])
        case .command: handleCommandCommand()
        case .debug: handleDebugCommand()
        default: runToCompletion()
        }
    }

    /// Runs a command that could pause, without a pause. It stops early if its reply does not fit.
    private func runToCompletion() {
        switch metadata.slices {
        case .none: invariant(false, "a command has no function")
        case .list:
            var walk = ListWalk()
            _ = continueWalk(&walk, steps: .max)
        case .keys:
            var walk = KeysWalk()
            _ = continueWalk(&walk, steps: .max)
        case .members:
            var walk = MembersWalk()
            walk.limitsBytes = !metadata.flags.contains(.write)
            while !continueWalk(&walk) {
                guard walk.limitsBytes, !out.isFull else { return }
                walk.steps = .max
            }
        }
    }

    /// Continues a command for at most `steps` elements. True: the reply is complete.
    private func continueWalk(_ walk: inout ListWalk, steps: Int) -> Bool {
        switch metadata.command {
        case .lindex: return replyWithListElement(&walk, steps: steps)
        case .lset: return setListElement(&walk, steps: steps)
        case .ltrim: return trimList(&walk, steps: steps)
        case .linsert: return insertListElement(&walk, steps: steps)
        case .lrem: return removeListElements(&walk, steps: steps)
        case .lpos: return findListPositions(&walk, steps: steps)
        case .lrange: return continueListRangeReply(&walk, steps: steps)
        default:
            invariant(false, "not a command that looks for a place in a list")
            return true
        }
    }

    /// Continues a command for as many members as `walk.steps` allows. True: the reply is complete.
    private func continueWalk(_ walk: inout MembersWalk) -> Bool {
        // Gathering keeps the target locked, so check the client's permission first.
        if !walk.hasBegun, metadata.storesResult, !mayOverwrite(arguments[1]) {
            out.writeError(RedisError.noPermission)
            return true
        }
        switch metadata.command {
        case .hgetall, .hkeys, .hvals, .smembers: return replyWithAllMembers(&walk)
        case .sinter, .sunion, .sdiff: return combineSets(&walk)
        case .sinterstore, .sunionstore, .sdiffstore: return combineAndStoreSets(&walk)
        case .sintercard, .zintercard: return countIntersection(&walk)
        case .zunion, .zinter, .zdiff, .zunionstore, .zinterstore, .zdiffstore:
            return combineSortedSets(&walk)
        case .zremrangebyrank, .zremrangebyscore, .zremrangebylex:
            return removeSortedSetRange(&walk)
        case .xrange, .xrevrange: return replyWithStreamRange(&walk)
        case .copy: return copyKey(&walk)
        case .rename, .renamenx:
            return renameKey(&walk, onlyNew: metadata.command == .renamenx)
        case .zrange, .zrangestore, .zrevrange, .zrangebyscore, .zrevrangebyscore, .zrangebylex,
            .zrevrangebylex:
            return readOrStoreSortedSetRange(&walk)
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
    public func runSlice(_ walk: inout ListWalk) -> Bool {
        continueWalk(&walk, steps: Self.stepElements)
    }

    public func runSlice(_ walk: inout KeysWalk) -> Bool {
        // A long pattern may be compared at every position of a long key.
        let length = max(8, arguments[1].count)
        return continueWalk(&walk, steps: max(1, Self.stepKeys * 64 / (length * length)))
    }

    /// Unless `mayStore` is set, the command pauses before it stores its result.
    public func runSlice(_ walk: inout MembersWalk, mayStore: Bool) -> Bool {
        walk.isSliced = true
        walk.limitsBytes = true
        walk.mayStore = mayStore
        walk.steps = membersPerStep(walk)
        return continueWalk(&walk)
    }

    /// Each step looks up all sources again. So a step of a union visits at least as many members
    /// as there are sources. Otherwise a union of many keys would take quadratic time.
    private func membersPerStep(_ walk: MembersWalk) -> Int {
        if metadata.hasOneKey {
            return metadata.flags.contains(.write) ? Self.stepChanges : Self.stepMembers
        }
        if walk.isChanging { return Self.stepGathered }
        let sourceCount = max(1, walk.combination?.keyIndices.count ?? arguments.count)
        if walk.isGathered || walk.combination?.searchesAllSources == false {
            return max(Self.stepGathered, sourceCount)
        }
        return max(Self.stepMembersMin, Self.stepChanges / sourceCount)
    }
}
