/// Rows about data: strings, keys, lists.
extension CommandTable {
    static let strings: [CommandRow] = [
        CommandRow(
            .get, 2, [.readonly, .fast], .one, .string, "1.0.0", "key", "The value of a key."),
        CommandRow(
            .set, -3, [.write, .denyoom, .plainWrite], .one, .string, "1.0.0",
            "key value [NX|XX] [GET] [EX seconds|PX milliseconds|EXAT unix-time-seconds|"
                + "PXAT unix-time-milliseconds|KEEPTTL]",
            "Gives a key a value, whatever it had before."),
        CommandRow(
            .setnx, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key value",
            "Gives a key a value if it has none."),
        CommandRow(
            .setex, 4, [.write, .denyoom, .plainWrite], .one, .string, "2.0.0", "key seconds value",
            "Gives a key a value and a time to live."),
        CommandRow(
            .psetex, 4, [.write, .denyoom, .plainWrite], .one, .string, "2.6.0",
            "key milliseconds value",
            "Gives a key a value and a time to live in milliseconds."),
        CommandRow(
            .getset, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key value",
            "Gives a key a value and answers with the one before."),
        CommandRow(
            .getdel, 2, [.write, .fast], .one, .string, "6.2.0", "key",
            "The value of a key, which is deleted."),
        CommandRow(
            .getex, -2, [.write, .fast, .keepsValues], .one, .string, "6.2.0",
            "key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|"
                + "PERSIST]",
            "The value of a key, whose time to live is changed."),
        CommandRow(
            .mget, -2, [.readonly, .fast], .all, .string, "1.0.0", "key [key ...]",
            "The values of many keys.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .mset, -3, [.write, .denyoom, .writesSeveralKeys, .plainWrite], .pairs, .string,
            "1.0.1",
            "key value [key value ...]", "Gives many keys a value each, at once.",
            "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .msetnx, -3, [.write, .denyoom, .writesSeveralKeys], .pairs, .string, "1.0.1",
            "key value [key value ...]", "Gives many keys a value each if none has one.",
            "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .append, 3, [.write, .denyoom, .fast], .one, .string, "2.0.0", "key value",
            "Adds to the end of a value.", "O(N) for a value of N bytes"),
        CommandRow(
            .strlen, 2, [.readonly, .fast, .walks], .one, .string, "2.2.0", "key",
            "The length of a value."),
        CommandRow(
            .getrange, 4, [.readonly, .walks], .one, .string, "2.4.0", "key start end",
            "A part of a value.", "O(N) for N bytes answered"),
        CommandRow(
            .substr, 4, [.readonly, .walks], .one, .string, "1.0.0", "key start end",
            "A part of a value; the old name of GETRANGE.", "O(N) for N bytes answered"),
        CommandRow(
            .setrange, 4, [.write, .denyoom], .one, .string, "2.2.0", "key offset value",
            "Writes over a part of a value.", "O(N) for a value of N bytes"),
        CommandRow(
            .incr, 2, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key",
            "Adds one to a number."),
        CommandRow(
            .decr, 2, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key",
            "Takes one from a number."),
        CommandRow(
            .incrby, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key increment",
            "Adds to a number."),
        CommandRow(
            .decrby, 3, [.write, .denyoom, .fast], .one, .string, "1.0.0", "key decrement",
            "Takes from a number."),
        CommandRow(
            .incrbyfloat, 3, [.write, .denyoom, .fast], .one, .string, "2.6.0", "key increment",
            "Adds to a number that may have a fraction."),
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
            "How many of the keys there are.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .type, 2, [.readonly, .fast], .one, .generic, "1.0.0", "key",
            "What kind of value a key has."),
        CommandRow(
            .touch, -2, [.readonly, .fast], .all, .generic, "3.2.1", "key [key ...]",
            "Counts as a use of the keys; how many there are.", "O(N) for N keys",
            acrossShards: .split),
        CommandRow(
            .rename, 3, [.write, .writesSeveralKeys], .two, .generic, "1.0.0", "key newkey",
            "Gives a key another name.", "O(N) for a value of N bytes",
            acrossShards: .move, slices: .members),
        CommandRow(
            .renamenx, 3, [.write, .fast, .writesSeveralKeys], .two, .generic, "1.0.0",
            "key newkey",
            "Gives a key another name if that is free.", "O(N) for a value of N bytes",
            acrossShards: .move, slices: .members),
        CommandRow(
            .copy, -3, [.write, .denyoom], .two, .generic, "6.2.0",
            "source destination [DB destination-db] [REPLACE]", "Copies a value to another key.",
            "O(N) for a value of N bytes",
            acrossShards: .move, slices: .members),
        CommandRow(
            .dump, 2, [.readonly, .walks], .one, .generic, "2.6.0", "key",
            "A value as bytes that RESTORE takes.", "O(N) for a value of N bytes"),
        CommandRow(
            .restore, -4, [.write, .denyoom, .dangerous], .one, .generic, "2.6.0",
            "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
            "Makes a key of what DUMP gave.", "O(N) for a value of N bytes"),
        CommandRow(
            .randomkey, 1, [.readonly], .none, .generic, "1.0.0", "", "Some key, by chance.",
            acrossShards: .ownSteps),
        CommandRow(
            .keys, 2, [.readonly, .dangerous], .none, .generic, "1.0.0", "pattern",
            "All keys that match a pattern.", "O(N) for N keys in the database",
            acrossShards: .everyShard, slices: .keys),
        CommandRow(
            .scan, -2, [.readonly], .none, .generic, "2.8.0",
            "cursor [MATCH pattern] [COUNT count] [TYPE type]",
            "Goes through the keys, some hundreds at a time.",
            "O(1) a call, O(N) for all N keys of the server",
            acrossShards: .ownSteps),
        CommandRow(
            .object, -2, [], .none, .generic, "2.2.3", "", "How a value is kept.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "encoding", 3, [.readonly], .generic, "2.2.3", "key",
                    "The form Redis would keep the value in.", keys: .second),
                CommandRow(
                    sub: "freq", 3, [.readonly], .generic, "4.0.0", "key",
                    "How often a key is used; not kept here.", keys: .second),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .generic, "6.2.0", "",
                    "The subcommands."),
                CommandRow(
                    sub: "idletime", 3, [.readonly], .generic, "2.2.3", "key",
                    "For how many seconds a key was not written.", keys: .second),
                CommandRow(
                    sub: "refcount", 3, [.readonly], .generic, "2.2.3", "key",
                    "By how many a value is shared: always one.", keys: .second),
            ]),
        CommandRow(
            .expire, -3, [.write, .fast], .one, .generic, "1.0.0", "key seconds" + expireSyntax,
            "Gives a key a time to live."),
        CommandRow(
            .pexpire, -3, [.write, .fast], .one, .generic, "2.6.0",
            "key milliseconds" + expireSyntax, "Gives a key a time to live in milliseconds."),
        CommandRow(
            .expireat, -3, [.write, .fast], .one, .generic, "1.2.0",
            "key unix-time-seconds" + expireSyntax, "Gives a key a time at which it expires."),
        CommandRow(
            .pexpireat, -3, [.write, .fast], .one, .generic, "2.6.0",
            "key unix-time-milliseconds" + expireSyntax,
            "Gives a key a time at which it expires, in milliseconds."),
        CommandRow(
            .ttl, 2, [.readonly, .fast], .one, .generic, "1.0.0", "key",
            "How many seconds a key has left; -1 without expiry, -2 without key."),
        CommandRow(
            .pttl, 2, [.readonly, .fast], .one, .generic, "2.6.0", "key",
            "How many milliseconds a key has left; -1 without expiry, -2 without key."),
        CommandRow(
            .expiretime, 2, [.readonly, .fast], .one, .generic, "7.0.0", "key",
            "When a key expires, in seconds since 1970."),
        CommandRow(
            .pexpiretime, 2, [.readonly, .fast], .one, .generic, "7.0.0", "key",
            "When a key expires, in milliseconds since 1970."),
        CommandRow(
            .persist, 2, [.write, .fast], .one, .generic, "2.2.0", "key",
            "Removes a key's expiry."),
        CommandRow(
            .wait, 3, [.noscript], .none, .generic, "3.0.0", "numreplicas timeout",
            "Waits until replicas have the writes made so far; how many have."),
    ]

    static let lists: [CommandRow] = [
        CommandRow(
            .lpush, -3, [.write, .denyoom, .fast], .one, .list, "1.0.0",
            "key element [element ...]", "Adds to the front of a list, making it if need be.",
            "O(N) for N elements added"),
        CommandRow(
            .rpush, -3, [.write, .denyoom, .fast], .one, .list, "1.0.0",
            "key element [element ...]", "Adds to the end of a list, making it if need be.",
            "O(N) for N elements added"),
        CommandRow(
            .lpushx, -3, [.write, .denyoom, .fast], .one, .list, "2.2.0",
            "key element [element ...]", "Adds to the front of a list that is there.",
            "O(N) for N elements added"),
        CommandRow(
            .rpushx, -3, [.write, .denyoom, .fast], .one, .list, "2.2.0",
            "key element [element ...]", "Adds to the end of a list that is there.",
            "O(N) for N elements added"),
        CommandRow(
            .lpop, -2, [.write, .fast], .one, .list, "1.0.0", "key [count]",
            "Takes from the front of a list.", "O(N) for N elements taken"),
        CommandRow(
            .rpop, -2, [.write, .fast], .one, .list, "1.0.0", "key [count]",
            "Takes from the end of a list.", "O(N) for N elements taken"),
        CommandRow(
            .llen, 2, [.readonly, .fast], .one, .list, "1.0.0", "key", "How long a list is."),
        CommandRow(
            .lrange, 4, [.readonly, .walks], .one, .list, "1.0.0", "key start stop",
            "A part of a list.",
            "O(S+N) for N elements that begin S from the nearer end",
            slices: .list),
        CommandRow(
            .lindex, 3, [.readonly, .walks], .one, .list, "1.0.0", "key index",
            "An element of a list.", "O(N) for an element N from the nearer end",
            slices: .list),
        CommandRow(
            .lset, 4, [.write, .denyoom, .walks], .one, .list, "1.0.0", "key index element",
            "Replaces an element of a list.", "O(N) for a list of N bytes; O(1) at its ends",
            slices: .list),
        CommandRow(
            .ltrim, 4, [.write, .walks], .one, .list, "1.0.0", "key start stop",
            "Keeps a part of a list only.", "O(N) for N elements removed",
            slices: .list),
        CommandRow(
            .lrem, 4, [.write, .walks], .one, .list, "1.0.0", "key count element",
            "Removes elements that are equal to one.", "O(N) for a list of N elements",
            slices: .list),
        CommandRow(
            .linsert, 5, [.write, .denyoom, .walks], .one, .list, "2.2.0",
            "key BEFORE|AFTER pivot element", "Adds an element beside another.",
            "O(N) for a list of N elements",
            slices: .list),
        CommandRow(
            .lpos, -3, [.readonly, .walks], .one, .list, "6.0.6",
            "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
            "Where in a list an element stands.", "O(N) for a list of N elements",
            slices: .list),
        CommandRow(
            .lmove, 5, [.write, .denyoom, .writesSeveralKeys, .keepsValues], .two, .list, "6.2.0",
            "source destination LEFT|RIGHT LEFT|RIGHT",
            "Takes from an end of a list and adds to an end of another.",
            acrossShards: .moveElement),
        CommandRow(
            .rpoplpush, 3, [.write, .denyoom, .writesSeveralKeys, .keepsValues], .two, .list,
            "1.2.0", "source destination",
            "Takes from the end of a list and adds to the front of another.",
            acrossShards: .moveElement),
    ]
}
