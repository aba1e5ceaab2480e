/// Rows about channels, transactions, the connection and the server.
extension CommandTable {
    static let channels: [CommandRow] = [
        CommandRow(
            .subscribe, -2, [.pubsub, .noscript, .loading, .stale], .none, .pubsub, "2.0.0",
            "channel [channel ...]", "Subscribes to channels.", "O(N) for N channels"),
        CommandRow(
            .unsubscribe, -1, [.pubsub, .noscript, .loading, .stale], .none, .pubsub, "2.0.0",
            "[channel [channel ...]]", "Unsubscribes from some or all channels.",
            "O(N) for N channels"),
        CommandRow(
            .psubscribe, -2, [.pubsub, .noscript, .loading, .stale], .none, .pubsub, "2.0.0",
            "pattern [pattern ...]", "Subscribes to channel patterns.",
            "O(N) for N patterns"),
        CommandRow(
            .punsubscribe, -1, [.pubsub, .noscript, .loading, .stale], .none, .pubsub, "2.0.0",
            "[pattern [pattern ...]]", "Unsubscribes from some or all patterns.",
            "O(N) for N patterns"),
        CommandRow(
            .publish, 3, [.pubsub, .loading, .stale, .fast], .none, .pubsub, "2.0.0",
            "channel message", "Publishes a message, and returns the number of receivers.",
            "O(N+M) for N subscribers of the channel and M patterns",
            acrossShards: .everyShard),
        CommandRow(
            .ssubscribe, -2, [.pubsub, .noscript, .loading, .stale], .none, .pubsub, "7.0.0",
            "shardchannel [shardchannel ...]",
            "Subscribes to shard channels, which patterns do not match.",
            "O(N) for N channels"),
        CommandRow(
            .sunsubscribe, -1, [.pubsub, .noscript, .loading, .stale], .none, .pubsub, "7.0.0",
            "[shardchannel [shardchannel ...]]", "Unsubscribes from some or all shard channels.",
            "O(N) for N channels"),
        CommandRow(
            .spublish, 3, [.pubsub, .loading, .stale, .fast], .none, .pubsub, "7.0.0",
            "shardchannel message", "Publishes a message to a shard channel.",
            "O(N) for N subscribers",
            acrossShards: .everyShard),
        CommandRow(
            .pubsub, -2, [], .none, .pubsub, "2.8.0", "", "Inspects subscriptions.",
            "Depends on the subcommand",
            acrossShards: .everyShard,
            subcommands: [
                CommandRow(
                    sub: "channels", -2, [.pubsub, .loading, .stale], .pubsub, "2.8.0",
                    "[pattern]", "Channels that have subscribers."),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .pubsub, "6.2.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "numpat", 2, [.pubsub, .loading, .stale], .pubsub, "2.8.0", "",
                    "The number of subscribed patterns."),
                CommandRow(
                    sub: "numsub", -2, [.pubsub, .loading, .stale], .pubsub, "2.8.0",
                    "[channel [channel ...]]", "The number of subscribers of each channel."),
                CommandRow(
                    sub: "shardchannels", -2, [.pubsub, .loading, .stale], .pubsub, "7.0.0",
                    "[pattern]", "Shard channels that have subscribers."),
                CommandRow(
                    sub: "shardnumsub", -2, [.pubsub, .loading, .stale], .pubsub, "7.0.0",
                    "[shardchannel [shardchannel ...]]",
                    "The number of subscribers of each shard channel."),
            ]),
    ]

    static let transactions: [CommandRow] = [
        CommandRow(
            .multi, 1, [.noscript, .loading, .stale, .fast, .allowBusy], .none, .transactions,
            "1.2.0", "", "Starts a transaction: the following commands are queued."),
        CommandRow(
            .exec, 1, [.noscript, .loading, .stale, .skipSlowlog], .none, .transactions, "1.2.0",
            "", "Runs the queued commands atomically.", "Depends on the commands"),
        CommandRow(
            .discard, 1, [.noscript, .loading, .stale, .fast, .allowBusy], .none, .transactions,
            "2.0.0", "", "Discards the queued commands.", "O(N) for N commands"),
        CommandRow(
            .watch, -2, [.noscript, .loading, .stale, .fast, .allowBusy], .all, .transactions,
            "2.2.0", "key [key ...]",
            "Aborts the next transaction if one of the keys changes.",
            "O(1) a key"),
        CommandRow(
            .unwatch, 1, [.noscript, .loading, .stale, .fast, .allowBusy], .none, .transactions,
            "2.2.0", "", "Stops watching all keys."),
    ]

    private static let sessionFlags: CommandFlags = [
        .noscript, .loading, .stale, .fast, .noAuth, .allowBusy,
    ]
    private static let clientFlags: CommandFlags = [.noscript, .loading, .stale]
    private static let adminFlags: CommandFlags = [.admin, .noscript, .loading, .stale]
    private static let adminOnlyFlags = adminFlags.union(.adminOnly)

    static let connection: [CommandRow] = [
        CommandRow(
            .ping, -1, [.fast], .none, .connection, "1.0.0", "[message]",
            "PONG, or the message."),
        CommandRow(
            .echo, 2, [.loading, .stale, .fast], .none, .connection, "1.0.0", "message",
            "Returns the message."),
        CommandRow(
            .hello, -1, sessionFlags, .none, .connection, "6.0.0",
            "[protover [AUTH username password] [SETNAME clientname]]",
            "Selects RESP2 or RESP3, and describes the server."),
        CommandRow(
            .auth, -2, sessionFlags, .none, .connection, "1.0.0", "[username] password",
            "Authenticates the connection."),
        CommandRow(
            .select, 2, [.loading, .stale, .fast], .none, .connection, "1.0.0", "index",
            "Selects a table by name or by number: 0 is the table default, n the table db<n>."),
        CommandRow(
            .quit, -1, sessionFlags, .none, .connection, "1.0.0", "", "Closes the connection."),
        CommandRow(
            .reset, 1, sessionFlags, .none, .connection, "6.2.0", "",
            "Resets the state of the connection."),
        CommandRow(
            .readonly, 1, [.loading, .stale, .fast], .none, .connection, "3.0.0", "",
            "Reads strong tables from this node's own copy, even without a majority."),
        CommandRow(
            .readwrite, 1, [.loading, .stale, .fast], .none, .connection, "3.0.0", "",
            "Ends READONLY."),
        CommandRow(
            .client, -2, [], .none, .connection, "2.4.0", "", "Manages connections.",
            "Depends on the subcommand",
            acrossShards: .custom,
            subcommands: [
                CommandRow(
                    sub: "caching", 3, clientFlags, .connection, "6.0.0", "YES|NO",
                    "Turns tracking on or off for the next command."),
                CommandRow(
                    sub: "getname", 2, clientFlags, .connection, "2.6.9", "",
                    "The connection's name."),
                CommandRow(
                    sub: "getredir", 2, clientFlags, .connection, "6.0.0", "",
                    "Where invalidations go: 0 to this connection, -1 nowhere."),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .connection, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "id", 2, clientFlags, .connection, "5.0.0", "",
                    "The connection's ID."),
                CommandRow(
                    sub: "info", 2, clientFlags, .connection, "6.2.0", "",
                    "Describes this connection."),
                CommandRow(
                    sub: "kill", -3, adminOnlyFlags, .connection, "2.4.0",
                    "[ip:port] [ID client-id] [TYPE NORMAL|MASTER|REPLICA|PUBSUB] [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME YES|NO]",
                    "Closes connections.", "O(N) for N connections"),
                CommandRow(
                    sub: "unblock", -3, adminOnlyFlags, .connection, "5.0.0",
                    "client-id [TIMEOUT|ERROR]", "Unblocks a blocked client."
                ),
                CommandRow(
                    sub: "list", -2, adminOnlyFlags, .connection, "2.4.0",
                    "[TYPE NORMAL|MASTER|REPLICA|PUBSUB] [ID client-id [client-id ...]]",
                    "Lists all connections.", "O(N) for N connections"),
                CommandRow(
                    sub: "no-evict", 3, adminFlags, .connection, "7.0.0", "ON|OFF",
                    "Accepted, but has no effect: clients are never evicted."),
                CommandRow(
                    sub: "no-touch", 3, clientFlags, .connection, "7.2.0", "ON|OFF",
                    "Accepted, but has no effect."),
                CommandRow(
                    sub: "pause", -3, adminOnlyFlags, .connection, "3.0.0",
                    "timeout [WRITE|ALL]", "Pauses all commands, or only writes."
                ),
                CommandRow(
                    sub: "unpause", 2, adminOnlyFlags, .connection, "6.2.0", "",
                    "Ends CLIENT PAUSE."),
                CommandRow(
                    sub: "reply", 3, clientFlags, .connection, "3.2.0", "ON|OFF|SKIP",
                    "Turns replies on or off."),
                CommandRow(
                    sub: "setinfo", 4, clientFlags, .connection, "7.2.0",
                    "LIB-NAME libname|LIB-VER libver", "Sets the client library's name or version."),
                CommandRow(
                    sub: "setname", 3, clientFlags, .connection, "2.6.9", "connection-name",
                    "Names the connection."),
                CommandRow(
                    sub: "tracking", -3, clientFlags, .connection, "6.0.0",
                    "ON|OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
                    "Turns invalidation messages for client-side caching on or off."),
                CommandRow(
                    sub: "trackinginfo", 2, clientFlags, .connection, "6.2.0", "",
                    "The state of client-side caching."),
            ]),
    ]

    private static let clusterFlags: CommandFlags = [.admin, .stale, .noAsyncLoading, .adminOnly]

    static let server: [CommandRow] = [
        CommandRow(
            .command, -1, [.loading, .stale], .none, .server, "2.8.13", "",
            "Describes the commands.", "O(N) for N commands",
            subcommands: [
                CommandRow(
                    sub: "count", 2, [.loading, .stale], .server, "2.8.13", "",
                    "The number of commands."),
                CommandRow(
                    sub: "docs", -2, [.loading, .stale], .server, "7.0.0",
                    "[command-name [command-name ...]]", "The documentation of commands.",
                    "O(N) for N commands"),
                CommandRow(
                    sub: "getkeys", -4, [.loading, .stale], .server, "2.8.13",
                    "command [arg [arg ...]]", "Which arguments of a command are keys."),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .server, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "info", -2, [.loading, .stale], .server, "2.8.13",
                    "[command-name [command-name ...]]",
                    "The arity, flags and key positions of commands.",
                    "O(N) for N commands"),
                CommandRow(
                    sub: "list", -2, [.loading, .stale], .server, "7.0.0",
                    "[FILTERBY MODULE module-name|ACLCAT category|PATTERN pattern]",
                    "The names of all commands.", "O(N) for N commands"),
            ]),
        CommandRow(
            .info, -1, [.loading, .stale, .dangerous], .none, .server, "1.0.0",
            "[section [section ...]]", "Server information and statistics.",
            acrossShards: .custom),
        CommandRow(
            .config, -2, [], .none, .server, "2.0.0", "", "Reads and changes the configuration.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "get", -3, adminFlags, .server, "2.0.0",
                    "parameter [parameter ...]", "The values of parameters."),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .server, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "resetstat", 2, adminOnlyFlags, .server, "2.0.0", "",
                    "Resets the statistics."),
                CommandRow(
                    sub: "rewrite", 2, adminOnlyFlags, .server, "2.8.0", "",
                    "Refused: there is no configuration file."),
                CommandRow(
                    sub: "set", -4, adminOnlyFlags, .server, "2.0.0",
                    "parameter value [parameter value ...]", "Changes parameters."),
            ]),
        CommandRow(
            .dbsize, 1, [.readonly, .fast], .none, .server, "1.0.0", "",
            "How many keys the database has.",
            acrossShards: .everyShard),
        CommandRow(
            .flushdb, -1, [.write, .dangerous, .adminOnly, .writesSeveralKeys, .plainWrite], .none,
            .server, "1.0.0", "[ASYNC|SYNC]",
            "Deletes all keys of the database.", "O(N) for N keys",
            acrossShards: .everyShard),
        CommandRow(
            .flushall, -1, [.write, .dangerous, .adminOnly, .writesSeveralKeys, .plainWrite], .none,
            .server, "1.0.0",
            "[ASYNC|SYNC]",
            "Deletes all keys of all databases.", "O(N) for N keys",
            acrossShards: .everyShard),
        CommandRow(
            .time, 1, [.loading, .stale, .fast], .none, .server, "2.6.0", "",
            "The server's Unix time, in seconds and microseconds."),
        CommandRow(
            .save, 1, [.admin, .noscript, .noAsyncLoading, .noMulti, .adminOnly], .none, .server,
            "1.0.0",
            "", "Writes an RDB file.", "O(N) for N keys"),
        CommandRow(
            .bgsave, -1, [.admin, .noscript, .noAsyncLoading, .adminOnly], .none, .server, "1.0.0",
            "[SCHEDULE]", "Writes an RDB file in the background."),
        CommandRow(
            .lastsave, 1, [.loading, .stale, .fast, .dangerous], .none, .server, "1.0.0", "",
            "The Unix time of the last full save."),
        CommandRow(
            .bgrewriteaof, 1, [.admin, .noscript, .noAsyncLoading, .adminOnly], .none, .server,
            "1.0.0", "",
            "Takes a snapshot and truncates the journal."),
        CommandRow(
            .role, 1, [.noscript, .loading, .stale, .fast, .dangerous], .none, .server, "2.8.12",
            "", "The server's replication role."),
        CommandRow(
            .replicaof, 3, [.admin, .noscript, .stale, .noAsyncLoading, .adminOnly], .none, .server,
            "5.0.0",
            "host port|NO ONE", "Not implemented: the error says how to join or leave a cluster."),
        CommandRow(
            .slaveof, 3, [.admin, .noscript, .stale, .noAsyncLoading, .adminOnly], .none, .server,
            "1.0.0",
            "host port|NO ONE", "The old name of REPLICAOF."),
        CommandRow(
            .cluster, -2, [], .none, .cluster, "3.0.0", "", "Inspects and manages the cluster.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "audit", 2, clusterFlags, .cluster, "3.0.0", "",
                    "Compares the replicas now, and repairs records that differ."),
                CommandRow(
                    sub: "countkeysinslot", 3, [.stale], .cluster, "3.0.0", "slot",
                    "How many keys a slot has."),
                CommandRow(
                    sub: "forget", -3, clusterFlags, .cluster, "3.0.0", "node-id [FORCE]",
                    "Removes a node that is gone for good from the cluster."),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .cluster, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "info", 2, [.stale], .cluster, "3.0.0", "", "The state of the cluster."),
                CommandRow(
                    sub: "keyslot", 3, [.stale], .cluster, "3.0.0", "key",
                    "The slot of a key."),
                CommandRow(
                    sub: "meet", -4, clusterFlags, .cluster, "3.0.0", "ip port [cluster-bus-port]",
                    "Refused: a node joins a cluster when it starts."),
                CommandRow(
                    sub: "myid", 2, [.stale], .cluster, "3.0.0", "", "This node's id."),
                CommandRow(
                    sub: "nodes", 2, [.stale], .cluster, "3.0.0", "",
                    "Lists the nodes, one per line."),
                CommandRow(
                    sub: "reshard", -2, clusterFlags, .cluster, "3.0.0", "[node-id weight]",
                    "Rebuilds the replicas of dead nodes now, or sets a node's weight."),
                CommandRow(
                    sub: "shards", 2, [.stale], .cluster, "7.0.0", "",
                    "Which nodes have which slots."),
                CommandRow(
                    sub: "slots", 2, [.stale], .cluster, "3.0.0", "",
                    "Which nodes have which slots, in the older form."),
            ]),
    ]
}

/// Rows about scripts.
extension CommandTable {
    private static let scriptFlags: CommandFlags = [
        .noscript, .stale, .movablekeys, .skipSlowlog, .adminOnly, .scripting,
    ]
    private static let textFlags: CommandFlags = [.noscript, .adminOnly, .scripting]
    private static let libraryFlags: CommandFlags = [.noscript, .adminOnly]

    static let scripting: [CommandRow] = [
        CommandRow(
            .eval, -3, scriptFlags, .countedThird, .scripting, "2.6.0",
            "script numkeys [key [key ...]] [arg [arg ...]]",
            "Runs a Lua script atomically.", "Depends on the script"),
        CommandRow(
            .evalsha, -3, scriptFlags, .countedThird, .scripting, "2.6.0",
            "sha1 numkeys [key [key ...]] [arg [arg ...]]",
            "Runs a cached script by its SHA-1.",
            "Depends on the script"),
        CommandRow(
            .evalRO, -3, scriptFlags.union(.readonly), .countedThird, .scripting, "7.0.0",
            "script numkeys [key [key ...]] [arg [arg ...]]",
            "Runs a read-only script.", "Depends on the script"),
        CommandRow(
            .evalshaRO, -3, scriptFlags.union(.readonly), .countedThird, .scripting, "7.0.0",
            "sha1 numkeys [key [key ...]] [arg [arg ...]]",
            "Runs a cached read-only script by its SHA-1.", "Depends on the script"),
        CommandRow(
            .fcall, -3, scriptFlags, .countedThird, .scripting, "7.0.0",
            "function numkeys [key [key ...]] [arg [arg ...]]", "Calls a function of a library.",
            "Depends on the function"),
        CommandRow(
            .fcallRO, -3, scriptFlags.union(.readonly), .countedThird, .scripting, "7.0.0",
            "function numkeys [key [key ...]] [arg [arg ...]]", "Calls a read-only function.",
            "Depends on the function"),
        CommandRow(
            .function, -2, [], .none, .scripting, "7.0.0", "", "Manages function libraries.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "delete", 3, libraryFlags, .scripting, "7.0.0", "library-name",
                    "Removes a library."),
                CommandRow(
                    sub: "dump", 2, libraryFlags, .scripting, "7.0.0", "",
                    "Serializes all libraries for FUNCTION RESTORE.", "O(N) for N functions"),
                CommandRow(
                    sub: "flush", -2, libraryFlags, .scripting, "7.0.0", "[ASYNC|SYNC]",
                    "Removes all libraries.", "O(N) for N functions"),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .scripting, "7.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "kill", 2, libraryFlags.union(.allowBusy), .scripting, "7.0.0", "",
                    "Kills a function that has not written yet."),
                CommandRow(
                    sub: "list", -2, libraryFlags, .scripting, "7.0.0",
                    "[LIBRARYNAME library-name-pattern] [WITHCODE]", "Lists the libraries.",
                    "O(N) for N functions"),
                CommandRow(
                    sub: "load", -3, libraryFlags, .scripting, "7.0.0", "[REPLACE] function-code",
                    "Adds a library.", "O(1)"),
                CommandRow(
                    sub: "restore", -3, libraryFlags, .scripting, "7.0.0",
                    "serialized-value [FLUSH|APPEND|REPLACE]",
                    "Restores libraries from FUNCTION DUMP.",
                    "O(N) for N functions"),
                CommandRow(
                    sub: "stats", 2, libraryFlags.union(.allowBusy), .scripting, "7.0.0", "",
                    "How many libraries and functions there are."),
            ]),
        CommandRow(
            .script, -2, [], .none, .scripting, "2.6.0", "",
            "Manages the script cache.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "exists", -3, textFlags, .scripting, "2.6.0", "sha1 [sha1 ...]",
                    "Whether scripts are cached.", "O(N) for N scripts"),
                CommandRow(
                    sub: "flush", -2, [.noscript, .adminOnly], .scripting, "2.6.0", "[ASYNC|SYNC]",
                    "Empties the script cache.", "O(N) for N scripts"),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .scripting, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "kill", 2, [.noscript, .allowBusy, .adminOnly], .scripting, "2.6.0", "",
                    "Kills a script that has not written yet."),
                CommandRow(
                    sub: "load", 3, textFlags, .scripting, "2.6.0", "script",
                    "Caches a script and returns its SHA-1.", "O(N) for a text of N bytes"),
            ]),
    ]
}
