/// Rows for hashes, sets, sorted sets and blocking list commands.
extension CommandTable {
    static let hashes: [CommandRow] = [
        CommandRow(
            .hset, -4, [.write, .denyoom, .fast], .one, .hash, "2.0.0",
            "key field value [field value ...]",
            "Sets fields of a hash.",
            "O(N) for N fields"),
        CommandRow(
            .hsetnx, 4, [.write, .denyoom, .fast], .one, .hash, "2.0.0",
            "key field value",
            "Sets a field of a hash if it does not exist."),
        CommandRow(
            .hget, 3, [.readonly, .fast], .one, .hash, "2.0.0",
            "key field",
            "The value of a field."),
        CommandRow(
            .hmget, -3, [.readonly, .fast], .one, .hash, "2.0.0",
            "key field [field ...]",
            "The values of many fields.",
            "O(N) for N fields"),
        CommandRow(
            .hmset, -4, [.write, .denyoom, .fast], .one, .hash, "2.0.0",
            "key field value [field value ...]",
            "Sets fields of a hash; the old name of HSET.",
            "O(N) for N fields"),
        CommandRow(
            .hgetall, 2, [.readonly, .scansValue], .one, .hash, "2.0.0",
            "key",
            "All fields of a hash with their values.",
            "O(N) for a hash of N fields",
            slices: .members),
        CommandRow(
            .hdel, -3, [.write, .fast], .one, .hash, "2.0.0",
            "key field [field ...]",
            "Removes fields from a hash.",
            "O(N) for N fields"),
        CommandRow(
            .hexists, 3, [.readonly, .fast], .one, .hash, "2.0.0",
            "key field",
            "Whether a hash has a field."),
        CommandRow(
            .hlen, 2, [.readonly, .fast], .one, .hash, "2.0.0",
            "key",
            "How many fields a hash has."),
        CommandRow(
            .hkeys, 2, [.readonly, .scansValue], .one, .hash, "2.0.0",
            "key",
            "All fields of a hash.",
            "O(N) for a hash of N fields",
            slices: .members),
        CommandRow(
            .hvals, 2, [.readonly, .scansValue], .one, .hash, "2.0.0",
            "key",
            "The values of all fields of a hash.",
            "O(N) for a hash of N fields",
            slices: .members),
        CommandRow(
            .hincrby, 4, [.write, .denyoom, .fast], .one, .hash, "2.0.0",
            "key field increment",
            "Increments the integer in a field."),
        CommandRow(
            .hincrbyfloat, 4, [.write, .denyoom, .fast], .one, .hash, "2.6.0",
            "key field increment",
            "Increments a field by a floating-point number."),
        CommandRow(
            .hstrlen, 3, [.readonly, .fast], .one, .hash, "3.2.0",
            "key field",
            "The length of a field's value."),
        CommandRow(
            .hrandfield, -2, [.readonly, .scansValue], .one, .hash, "6.2.0",
            "key [count [WITHVALUES]]",
            "Random fields of a hash.",
            "O(N) for N fields returned"),
        CommandRow(
            .hscan, -3, [.readonly, .scansValue], .one, .hash, "2.8.0",
            "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
            "Iterates over the fields of a hash.",
            "O(1) for each call"),
        CommandRow(
            .hexpire, -6, [.write, .denyoom, .fast], .one, .hash, "7.4.0",
            "key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
            "Sets the TTL of fields, in seconds.", "O(N) for N fields"),
        CommandRow(
            .hpexpire, -6, [.write, .denyoom, .fast], .one, .hash, "7.4.0",
            "key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
            "Sets the TTL of fields, in milliseconds.", "O(N) for N fields"),
        CommandRow(
            .hexpireat, -6, [.write, .denyoom, .fast], .one, .hash, "7.4.0",
            "key unix-time-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
            "Makes fields expire at a Unix time in seconds.", "O(N) for N fields"),
        CommandRow(
            .hpexpireat, -6, [.write, .denyoom, .fast], .one, .hash, "7.4.0",
            "key unix-time-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
            "Makes fields expire at a Unix time in milliseconds.", "O(N) for N fields"),
        CommandRow(
            .httl, -5, [.readonly, .fast], .one, .hash, "7.4.0",
            "key FIELDS numfields field [field ...]",
            "The remaining TTL of fields, in seconds.", "O(N) for N fields"),
        CommandRow(
            .hpttl, -5, [.readonly, .fast], .one, .hash, "7.4.0",
            "key FIELDS numfields field [field ...]",
            "The remaining TTL of fields, in milliseconds.", "O(N) for N fields"),
        CommandRow(
            .hexpiretime, -5, [.readonly, .fast], .one, .hash, "7.4.0",
            "key FIELDS numfields field [field ...]",
            "When fields expire, as a Unix time in seconds.", "O(N) for N fields"),
        CommandRow(
            .hpexpiretime, -5, [.readonly, .fast], .one, .hash, "7.4.0",
            "key FIELDS numfields field [field ...]",
            "When fields expire, as a Unix time in milliseconds.", "O(N) for N fields"),
        CommandRow(
            .hpersist, -5, [.write, .fast], .one, .hash, "7.4.0",
            "key FIELDS numfields field [field ...]",
            "Removes the time to live of fields.", "O(N) for N fields"),
    ]

    static let sets: [CommandRow] = [
        CommandRow(
            .sadd, -3, [.write, .denyoom, .fast], .one, .set, "1.0.0",
            "key member [member ...]",
            "Adds members to a set.",
            "O(N) for N members"),
        CommandRow(
            .srem, -3, [.write, .fast], .one, .set, "1.0.0",
            "key member [member ...]",
            "Removes members from a set.",
            "O(N) for N members"),
        CommandRow(
            .smembers, 2, [.readonly, .scansValue], .one, .set, "1.0.0",
            "key",
            "All members of a set.",
            "O(N) for a set of N members",
            slices: .members),
        CommandRow(
            .sismember, 3, [.readonly, .fast], .one, .set, "1.0.0",
            "key member",
            "Whether a set has a member."),
        CommandRow(
            .smismember, -3, [.readonly, .fast], .one, .set, "6.2.0",
            "key member [member ...]",
            "Which of these members a set has.",
            "O(N) for N members"),
        CommandRow(
            .scard, 2, [.readonly, .fast], .one, .set, "1.0.0",
            "key",
            "How many members a set has."),
        CommandRow(
            .spop, -2, [.write, .fast, .scansValue], .one, .set, "1.0.0",
            "key [count]",
            "Removes and returns random members.",
            "O(N) for N members returned"),
        CommandRow(
            .srandmember, -2, [.readonly, .scansValue], .one, .set, "1.0.0",
            "key [count]",
            "Random members of a set.",
            "O(N) for N members returned"),
        CommandRow(
            .smove, 4, [.write, .fast, .writesSeveralKeys], .two, .set, "1.0.0",
            "source destination member",
            "Moves a member from one set to another.",
            acrossShards: .custom),
        CommandRow(
            .sscan, -3, [.readonly, .scansValue], .one, .set, "2.8.0",
            "key cursor [MATCH pattern] [COUNT count]",
            "Iterates over the members of a set.",
            "O(1) for each call"),
        CommandRow(
            .sinter, -2, [.readonly, .scansValue], .all, .set, "1.0.0",
            "key [key ...]",
            "The intersection of sets.",
            "O(N*M) for M sets, the smallest of N members",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .sintercard, -3, [.readonly, .movablekeys, .scansValue], .counted, .set, "7.0.0",
            "numkeys key [key ...] [LIMIT limit]",
            "The size of the intersection of sets.",
            "O(N*M) for M sets, the smallest of N members",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .sinterstore, -3, [.write, .denyoom, .scansValue, .storesResult], .all, .set, "1.0.0",
            "destination key [key ...]",
            "Stores the intersection of sets.",
            "O(N*M) for M sets, the smallest of N members",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .sunion, -2, [.readonly, .scansValue], .all, .set, "1.0.0",
            "key [key ...]",
            "The union of sets.",
            "O(N) for N members in all sets",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .sunionstore, -3, [.write, .denyoom, .scansValue, .storesResult], .all, .set, "1.0.0",
            "destination key [key ...]",
            "Stores the union of sets.",
            "O(N) for N members in all sets",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .sdiff, -2, [.readonly, .scansValue], .all, .set, "1.0.0",
            "key [key ...]",
            "The difference between the first set and the others.",
            "O(N) for N members in all sets",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .sdiffstore, -3, [.write, .denyoom, .scansValue, .storesResult], .all, .set, "1.0.0",
            "destination key [key ...]",
            "Stores the difference between the first set and the others.",
            "O(N) for N members in all sets",
            acrossShards: .lend, slices: .members),
    ]

    static let sortedSets: [CommandRow] = [
        CommandRow(
            .zadd, -4, [.write, .denyoom, .fast], .one, .sortedSet, "1.2.0",
            "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
            "Adds members to a sorted set, or updates their scores.",
            "O(log(N)) for each member"),
        CommandRow(
            .zincrby, 4, [.write, .denyoom, .fast], .one, .sortedSet, "1.2.0",
            "key increment member",
            "Increments a member's score.",
            "O(log(N))"),
        CommandRow(
            .zrem, -3, [.write, .fast], .one, .sortedSet, "1.2.0",
            "key member [member ...]",
            "Removes members from a sorted set.",
            "O(log(N)) for each member"),
        CommandRow(
            .zcard, 2, [.readonly, .fast], .one, .sortedSet, "1.2.0",
            "key",
            "How many members a sorted set has."),
        CommandRow(
            .zscore, 3, [.readonly, .fast], .one, .sortedSet, "1.2.0",
            "key member",
            "A member's score."),
        CommandRow(
            .zmscore, -3, [.readonly, .fast], .one, .sortedSet, "6.2.0",
            "key member [member ...]",
            "The scores of many members.",
            "O(N) for N members"),
        CommandRow(
            .zrank, -3, [.readonly, .fast], .one, .sortedSet, "2.0.0",
            "key member [WITHSCORE]",
            "A member's rank, lowest score first.",
            "O(log(N))"),
        CommandRow(
            .zrevrank, -3, [.readonly, .fast], .one, .sortedSet, "2.0.0",
            "key member [WITHSCORE]",
            "A member's rank, highest score first.",
            "O(log(N))"),
        CommandRow(
            .zcount, 4, [.readonly, .fast], .one, .sortedSet, "2.0.0",
            "key min max",
            "How many members have scores in a range.",
            "O(log(N))"),
        CommandRow(
            .zlexcount, 4, [.readonly, .fast], .one, .sortedSet, "2.8.9",
            "key min max",
            "How many members are in a lexicographic range.",
            "O(log(N))"),
        CommandRow(
            .zrange, -4, [.readonly, .scansValue], .one, .sortedSet, "1.2.0",
            "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
            "The members in a range by rank, score or lexicographic order.",
            "O(log(N)+M) for M members returned",
            slices: .members),
        CommandRow(
            .zrangestore, -5, [.write, .denyoom, .scansValue, .storesResult], .two, .sortedSet,
            "6.2.0", "dst src min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
            "Stores the members in a range.", "O(log(N)+M) for M members stored",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zrangebyscore, -4, [.readonly, .scansValue], .one, .sortedSet, "1.0.5",
            "key min max [WITHSCORES] [LIMIT offset count]",
            "The members with scores in a range.",
            "O(log(N)+M) for M members returned",
            slices: .members),
        CommandRow(
            .zrangebylex, -4, [.readonly, .scansValue], .one, .sortedSet, "2.8.9",
            "key min max [LIMIT offset count]",
            "The members in a lexicographic range.",
            "O(log(N)+M) for M members returned",
            slices: .members),
        CommandRow(
            .zrevrange, -4, [.readonly, .scansValue], .one, .sortedSet, "1.2.0",
            "key start stop [WITHSCORES]",
            "The members in a range of ranks, the highest score first.",
            "O(log(N)+M) for M members returned",
            slices: .members),
        CommandRow(
            .zrevrangebyscore, -4, [.readonly, .scansValue], .one, .sortedSet, "2.2.0",
            "key max min [WITHSCORES] [LIMIT offset count]",
            "The members with scores in a range, the highest first.",
            "O(log(N)+M) for M members returned",
            slices: .members),
        CommandRow(
            .zrevrangebylex, -4, [.readonly, .scansValue], .one, .sortedSet, "2.8.9",
            "key max min [LIMIT offset count]",
            "The members in a lexicographic range, in reverse order.",
            "O(log(N)+M) for M members returned",
            slices: .members),
        CommandRow(
            .zpopmin, -2, [.write, .fast, .scansValue], .one, .sortedSet, "5.0.0",
            "key [count]",
            "Removes and returns the members with the lowest scores.",
            "O(log(N)) for each member"),
        CommandRow(
            .zpopmax, -2, [.write, .fast, .scansValue], .one, .sortedSet, "5.0.0",
            "key [count]",
            "Removes and returns the members with the highest scores.",
            "O(log(N)) for each member"),
        CommandRow(
            .zmpop, -4, [.write, .movablekeys, .scansValue], .counted, .sortedSet, "7.0.0",
            "numkeys key [key ...] MIN|MAX [COUNT count]",
            "Pops members from the first non-empty sorted set.",
            "O(log(N)) for each member",
            acrossShards: .tryEachKey),
        CommandRow(
            .zrandmember, -2, [.readonly, .scansValue], .one, .sortedSet, "6.2.0",
            "key [count [WITHSCORES]]",
            "Random members of a sorted set.",
            "O(N) for N members returned"),
        CommandRow(
            .zscan, -3, [.readonly, .scansValue], .one, .sortedSet, "2.8.0",
            "key cursor [MATCH pattern] [COUNT count]",
            "Iterates over the members of a sorted set.",
            "O(1) for each call"),
        CommandRow(
            .zremrangebyrank, 4, [.write, .scansValue], .one, .sortedSet, "2.0.0",
            "key start stop",
            "Removes the members in a range of ranks.",
            "O(log(N)) for each member",
            slices: .members),
        CommandRow(
            .zremrangebyscore, 4, [.write, .scansValue], .one, .sortedSet, "1.2.0",
            "key min max",
            "Removes the members with scores in a range.",
            "O(log(N)) for each member",
            slices: .members),
        CommandRow(
            .zremrangebylex, 4, [.write, .scansValue], .one, .sortedSet, "2.8.9",
            "key min max",
            "Removes the members in a lexicographic range.",
            "O(log(N)) for each member",
            slices: .members),
        CommandRow(
            .zunion, -3, [.readonly, .movablekeys, .scansValue], .counted, .sortedSet, "6.2.0",
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] "
                + "[WITHSCORES]",
            "The union of sorted sets.",
            "O(N log(N)) for N members in all",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zunionstore, -4, [.write, .denyoom, .movablekeys, .scansValue, .storesResult],
            .oneAndCounted, .sortedSet,
            "2.0.0",
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE "
                + "SUM|MIN|MAX]",
            "Stores the union of sorted sets.",
            "O(N log(N)) for N members in all",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zinter, -3, [.readonly, .movablekeys, .scansValue], .counted, .sortedSet, "6.2.0",
            "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] "
                + "[WITHSCORES]",
            "The intersection of sorted sets.",
            "O(N*M) for M sorted sets, the smallest of N members",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zinterstore, -4, [.write, .denyoom, .movablekeys, .scansValue, .storesResult],
            .oneAndCounted, .sortedSet,
            "2.0.0",
            "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE "
                + "SUM|MIN|MAX]",
            "Stores the intersection of sorted sets.",
            "O(N*M) for M sorted sets, the smallest of N members",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zintercard, -3, [.readonly, .movablekeys, .scansValue], .counted, .sortedSet, "7.0.0",
            "numkeys key [key ...] [LIMIT limit]",
            "The size of the intersection of sorted sets.",
            "O(N*M) for M sorted sets, the smallest of N members",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zdiff, -3, [.readonly, .movablekeys, .scansValue], .counted, .sortedSet, "6.2.0",
            "numkeys key [key ...] [WITHSCORES]",
            "The difference between the first sorted set and the others.",
            "O(N log(N)) for N members in all",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .zdiffstore, -4, [.write, .denyoom, .movablekeys, .scansValue, .storesResult],
            .oneAndCounted, .sortedSet,
            "6.2.0",
            "destination numkeys key [key ...]",
            "Stores the difference of sorted sets.",
            "O(N log(N)) for N members in all",
            acrossShards: .lend, slices: .members),
        CommandRow(
            .bzpopmin, -3, [.write, .noscript, .blocking, .fast], .allButLast, .sortedSet, "5.0.0",
            "key [key ...] timeout",
            "Blocking ZPOPMIN on the first non-empty sorted set.",
            "O(log(N))",
            acrossShards: .tryEachKey),
        CommandRow(
            .bzpopmax, -3, [.write, .noscript, .blocking, .fast], .allButLast, .sortedSet, "5.0.0",
            "key [key ...] timeout",
            "Blocking ZPOPMAX on the first non-empty sorted set.",
            "O(log(N))",
            acrossShards: .tryEachKey),
        CommandRow(
            .bzmpop, -5, [.write, .blocking, .movablekeys], .countedThird, .sortedSet, "7.0.0",
            "timeout numkeys key [key ...] MIN|MAX [COUNT count]",
            "Blocking ZMPOP.",
            "O(log(N)) for each member",
            acrossShards: .tryEachKey),
    ]

    static let moreLists: [CommandRow] = [
        CommandRow(
            .lmpop, -4, [.write, .movablekeys, .scansValue], .counted, .list, "7.0.0",
            "numkeys key [key ...] LEFT|RIGHT [COUNT count]",
            "Pops elements from the first non-empty list.",
            "O(N) for N elements returned",
            acrossShards: .tryEachKey),
        CommandRow(
            .blpop, -3, [.write, .noscript, .blocking], .allButLast, .list, "2.0.0",
            "key [key ...] timeout",
            "Blocking LPOP on the first non-empty list.",
            "O(N) for N keys",
            acrossShards: .tryEachKey),
        CommandRow(
            .brpop, -3, [.write, .noscript, .blocking], .allButLast, .list, "2.0.0",
            "key [key ...] timeout",
            "Blocking RPOP on the first non-empty list.",
            "O(N) for N keys",
            acrossShards: .tryEachKey),
        CommandRow(
            .blmove, 6, [.write, .denyoom, .noscript, .blocking, .writesSeveralKeys, .keepsValues],
            .two, .list, "6.2.0",
            "source destination LEFT|RIGHT LEFT|RIGHT timeout",
            "Blocking LMOVE.",
            acrossShards: .moveElement),
        CommandRow(
            .brpoplpush, 4,
            [.write, .denyoom, .noscript, .blocking, .writesSeveralKeys, .keepsValues], .two, .list,
            "2.2.0",
            "source destination timeout",
            "Blocking RPOPLPUSH.",
            acrossShards: .moveElement),
        CommandRow(
            .blmpop, -5, [.write, .blocking, .movablekeys], .countedThird, .list, "7.0.0",
            "timeout numkeys key [key ...] LEFT|RIGHT [COUNT count]",
            "Blocking LMPOP.",
            "O(N) for N elements returned",
            acrossShards: .tryEachKey),
    ]
}
