/// Rows about data: strings, keys, lists.
extension CommandTable {
    static let strings: [CommandRow] = [
        CommandRow(
            .get, 2, [.readonly, .fast], .one, .string, "1.0.0", "key", "The value of a key."),
        CommandRow(
            .set, -3, [.write, .denyoom, .plainWrite], .one, .string, "1.0.0",
            "key value [NX|XX] [GET] [EX seconds|PX milliseconds|EXAT unix-time-seconds|"
                + "PXAT unix-time-milliseconds|KEEPTTL]",
            "Sets a key to a value, replacing any old one."),
        CommandRow(
            .setnx, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key value",
            "Sets a key if it does not exist."),
        CommandRow(
            .setex, 4, [.write, .denyoom, .plainWrite], .one, .string, "2.0.0", "key seconds value",
            "Sets a key with a TTL in seconds."),
        CommandRow(
            .psetex, 4, [.write, .denyoom, .plainWrite], .one, .string, "2.6.0",
            "key milliseconds value",
            "Sets a key with a TTL in milliseconds."),
        CommandRow(
            .getset, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key value",
            "Sets a key and returns its old value."),
        CommandRow(
            .getdel, 2, [.write, .fast], .one, .string, "6.2.0", "key",
            "Returns a key's value and deletes the key."),
        CommandRow(
            .getex, -2, [.write, .fast, .keepsValues], .one, .string, "6.2.0",
            "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|"
                + "PERSIST]",
            "Returns a key's value and changes its TTL."),
        CommandRow(
            .mget, -2, [.readonly, .fast], .all, .string, "1.0.0", "key [key ...]",
            "The values of many keys.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .mset, -3, [.write, .denyoom, .writesSeveralKeys, .plainWrite], .pairs, .string,
            "1.0.1",
            "key value [key value ...]", "Sets many keys atomically.",
            "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .msetnx, -3, [.write, .denyoom, .writesSeveralKeys], .pairs, .string, "1.0.1",
            "key value [key value ...]", "Sets many keys if none of them exists.",
            "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .append, 3, [.write, .denyoom, .fast], .one, .string, "2.0.0", "key value",
            "Appends to a string.", "O(N) for a value of N bytes"),
        CommandRow(
            .strlen, 2, [.readonly, .fast, .scansValue], .one, .string, "2.2.0", "key",
            "The length of a value."),
        CommandRow(
            .getrange, 4, [.readonly, .scansValue], .one, .string, "2.4.0", "key start end",
            "A part of a value.", "O(N) for N bytes returned"),
        CommandRow(
            .substr, 4, [.readonly, .scansValue], .one, .string, "1.0.0", "key start end",
            "A part of a value; the old name of GETRANGE.", "O(N) for N bytes returned"),
        CommandRow(
            .setrange, 4, [.write, .denyoom], .one, .string, "2.2.0", "key offset value",
            "Overwrites a part of a value.", "O(N) for a value of N bytes"),
        CommandRow(
            .incr, 2, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key",
            "Increments an integer by one."),
        CommandRow(
            .decr, 2, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key",
            "Decrements an integer by one."),
        CommandRow(
            .incrby, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key increment",
            "Increments an integer by an amount."),
        CommandRow(
            .decrby, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key decrement",
            "Decrements an integer by an amount."),
        CommandRow(
            .incrbyfloat, 3, [.write, .denyoom, .fast], .one, .string, "2.6.0", "key increment",
            "Increments by a floating-point number."),
    ]

    private static let expireSyntax = " [NX|XX|GT|LT]"

    static let keys: [CommandRow] = [
        CommandRow(
            .del, -2, [.write, .writesSeveralKeys], .all, .generic, "1.0.0", "key [key ...]",
            "Deletes keys.",
            "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .unlink, -2, [.write, .fast, .writesSeveralKeys], .all, .generic, "4.0.0",
            "key [key ...]",
            "Deletes keys; here the same as DEL.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .exists, -2, [.readonly, .fast], .all, .generic, "1.0.0", "key [key ...]",
            "How many of the keys exist.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .type, 2, [.readonly, .fast], .one, .generic, "1.0.0", "key",
            "The type of a key's value."),
        CommandRow(
            .touch, -2, [.readonly, .fast], .all, .generic, "3.2.1", "key [key ...]",
            "Marks keys as used, and counts those that exist.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .rename, 3, [.write, .writesSeveralKeys], .two, .generic, "1.0.0", "key newkey",
            "Renames a key.", "O(N) for a value of N bytes",
            acrossShards: .move, slices: .members),
        CommandRow(
            .renamenx, 3, [.write, .fast, .writesSeveralKeys], .two, .generic, "1.0.0",
            "key newkey",
            "Renames a key if the new name is free.", "O(N) for a value of N bytes",
            acrossShards: .move, slices: .members),
        CommandRow(
            .copy, -3, [.write, .denyoom], .two, .generic, "6.2.0",
            "source destination [DB destination-db] [REPLACE]", "Copies a value to another key.",
            "O(N) for a value of N bytes",
            acrossShards: .move, slices: .members),
        CommandRow(
            .dump, 2, [.readonly, .scansValue], .one, .generic, "2.6.0", "key",
            "Serializes a value for RESTORE.", "O(N) for a value of N bytes"),
        CommandRow(
            .restore, -4, [.write, .denyoom, .dangerous], .one, .generic, "2.6.0",
            "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
            "Creates a key from the output of DUMP.", "O(N) for a value of N bytes"),
        CommandRow(
            .randomkey, 1, [.readonly], .none, .generic, "1.0.0", "", "A random key.",
            acrossShards: .custom),
        CommandRow(
            .keys, 2, [.readonly, .dangerous], .none, .generic, "1.0.0", "pattern",
            "All keys that match a pattern.", "O(N) for N keys in the database",
            acrossShards: .everyShard, slices: .keys),
        CommandRow(
            .scan, -2, [.readonly], .none, .generic, "2.8.0",
            "cursor [MATCH pattern] [COUNT count] [TYPE type]",
            "Iterates over the keys, a few hundred at a time.",
            "O(1) a call, O(N) for all N keys of the server",
            acrossShards: .custom),
        CommandRow(
            .object, -2, [], .none, .generic, "2.2.3", "", "Inspects how a value is stored.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "encoding", 3, [.readonly], .generic, "2.2.3", "key",
                    "The encoding that Redis would use for the value.", keys: .second),
                CommandRow(
                    sub: "freq", 3, [.readonly], .generic, "4.0.0", "key",
                    "Access frequency; not tracked here.", keys: .second),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .generic, "6.2.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "idletime", 3, [.readonly], .generic, "2.2.3", "key",
                    "Seconds since the key was last written.", keys: .second),
                CommandRow(
                    sub: "refcount", 3, [.readonly], .generic, "2.2.3", "key",
                    "The reference count: always 1.", keys: .second),
            ]),
        CommandRow(
            .expire, -3, [.write, .fast], .one, .generic, "1.0.0", "key seconds" + expireSyntax,
            "Sets a key's TTL in seconds."),
        CommandRow(
            .pexpire, -3, [.write, .fast], .one, .generic, "2.6.0",
            "key milliseconds" + expireSyntax, "Sets a key's TTL in milliseconds."),
        CommandRow(
            .expireat, -3, [.write, .fast], .one, .generic, "1.2.0",
            "key unix-time-seconds" + expireSyntax, "Makes a key expire at a Unix time in seconds."),
        CommandRow(
            .pexpireat, -3, [.write, .fast], .one, .generic, "2.6.0",
            "key unix-time-milliseconds" + expireSyntax,
            "Makes a key expire at a Unix time in milliseconds."),
        CommandRow(
            .ttl, 2, [.readonly, .fast], .one, .generic, "1.0.0", "key",
            "A key's TTL in seconds; -1 if it has none, -2 if the key is missing."),
        CommandRow(
            .pttl, 2, [.readonly, .fast], .one, .generic, "2.6.0", "key",
            "A key's TTL in milliseconds; -1 if it has none, -2 if the key is missing."),
        CommandRow(
            .expiretime, 2, [.readonly, .fast], .one, .generic, "7.0.0", "key",
            "When a key expires, as a Unix time in seconds."),
        CommandRow(
            .pexpiretime, 2, [.readonly, .fast], .one, .generic, "7.0.0", "key",
            "When a key expires, as a Unix time in milliseconds."),
        CommandRow(
            .persist, 2, [.write, .fast], .one, .generic, "2.2.0", "key",
            "Removes a key's expiry."),
        CommandRow(
            .wait, 3, [.noscript], .none, .generic, "3.0.0", "numreplicas timeout",
            "Waits for replicas to confirm earlier writes, and returns how many did."),
    ]

    static let lists: [CommandRow] = [
        CommandRow(
            .lpush, -3, [.write, .denyoom, .fast], .one, .list, "1.0.0",
            "key element [element ...]", "Prepends to a list, creating it if needed.",
            "O(N) for N elements added"),
        CommandRow(
            .rpush, -3, [.write, .denyoom, .fast], .one, .list, "1.0.0",
            "key element [element ...]", "Appends to a list, creating it if needed.",
            "O(N) for N elements added"),
        CommandRow(
            .lpushx, -3, [.write, .denyoom, .fast], .one, .list, "2.2.0",
            "key element [element ...]", "Prepends to a list only if it exists.",
            "O(N) for N elements added"),
        CommandRow(
            .rpushx, -3, [.write, .denyoom, .fast], .one, .list, "2.2.0",
            "key element [element ...]", "Appends to a list only if it exists.",
            "O(N) for N elements added"),
        CommandRow(
            .lpop, -2, [.write, .fast], .one, .list, "1.0.0", "key [count]",
            "Pops from the head of a list.", "O(N) for N elements popped"),
        CommandRow(
            .rpop, -2, [.write, .fast], .one, .list, "1.0.0", "key [count]",
            "Pops from the tail of a list.", "O(N) for N elements popped"),
        CommandRow(
            .llen, 2, [.readonly, .fast], .one, .list, "1.0.0", "key", "The length of a list."),
        CommandRow(
            .lrange, 4, [.readonly, .scansValue], .one, .list, "1.0.0", "key start stop",
            "A part of a list.",
            "O(S+N) for N elements that begin S from the nearer end",
            slices: .list),
        CommandRow(
            .lindex, 3, [.readonly, .scansValue], .one, .list, "1.0.0", "key index",
            "An element of a list.", "O(N) for an element N from the nearer end",
            slices: .list),
        CommandRow(
            .lset, 4, [.write, .denyoom, .scansValue], .one, .list, "1.0.0", "key index element",
            "Replaces an element of a list.", "O(N) for a list of N bytes; O(1) at its ends",
            slices: .list),
        CommandRow(
            .ltrim, 4, [.write, .scansValue], .one, .list, "1.0.0", "key start stop",
            "Trims a list to a range.", "O(N) for N elements removed",
            slices: .list),
        CommandRow(
            .lrem, 4, [.write, .scansValue], .one, .list, "1.0.0", "key count element",
            "Removes elements that equal a value.", "O(N) for a list of N elements",
            slices: .list),
        CommandRow(
            .linsert, 5, [.write, .denyoom, .scansValue], .one, .list, "2.2.0",
            "key BEFORE|AFTER pivot element", "Inserts an element before or after another.",
            "O(N) for a list of N elements",
            slices: .list),
        CommandRow(
            .lpos, -3, [.readonly, .scansValue], .one, .list, "6.0.6",
            "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
            "The index of an element in a list.", "O(N) for a list of N elements",
            slices: .list),
        CommandRow(
            .lmove, 5, [.write, .denyoom, .writesSeveralKeys, .keepsValues], .two, .list, "6.2.0",
            "source destination LEFT|RIGHT LEFT|RIGHT",
            "Pops an element from one list and pushes it to another.",
            acrossShards: .moveElement),
        CommandRow(
            .rpoplpush, 3, [.write, .denyoom, .writesSeveralKeys, .keepsValues], .two, .list,
            "1.2.0", "source destination",
            "Moves the last element of a list to the head of another.",
            acrossShards: .moveElement),
    ]
}
