/// Rows for monitoring a server: its slow commands, its memory, its users.
extension CommandTable {
    private static let ownerFlags: CommandFlags = [.admin, .loading, .stale, .adminOnly]
    private static let anyFlags: CommandFlags = [.loading, .stale]

    private static let userFlags = anyFlags.union(.noscript)
    private static let userOwnerFlags = ownerFlags.union(.noscript)

    static let monitoring: [CommandRow] = [
        CommandRow(
            .slowlog, -2, [], .none, .server, "2.2.12", "", "The log of slow commands.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "get", -2, ownerFlags, .server, "2.2.12", "[count]",
                    "The latest entries; 10 by default.", "O(N) for N commands"),
                CommandRow(
                    sub: "help", 2, anyFlags, .server, "6.2.0", "", "Lists the subcommands."),
                CommandRow(
                    sub: "len", 2, ownerFlags, .server, "2.2.12", "", "The number of entries."),
                CommandRow(
                    sub: "reset", 2, ownerFlags, .server, "2.2.12", "", "Clears the slow log."),
            ]),
        CommandRow(
            .latency, -2, [], .none, .server, "2.8.13", "", "Inspects latency spikes.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "doctor", 2, ownerFlags, .server, "2.8.13", "",
                    "A readable latency report."),
                CommandRow(
                    sub: "help", 2, anyFlags, .server, "2.8.13", "", "Lists the subcommands."),
                CommandRow(
                    sub: "history", 3, ownerFlags, .server, "2.8.13", "event",
                    "The latency samples of an event."),
                CommandRow(
                    sub: "latest", 2, ownerFlags, .server, "2.8.13", "",
                    "The latest and the worst latency of each event."),
                CommandRow(
                    sub: "reset", -2, ownerFlags, .server, "2.8.13", "[event [event ...]]",
                    "Clears latency samples."),
            ]),
        CommandRow(
            .memory, -2, [], .none, .server, "4.0.0", "", "How memory is used.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "doctor", 2, anyFlags, .server, "4.0.0", "", "A readable memory report."),
                CommandRow(
                    sub: "help", 2, anyFlags, .server, "4.0.0", "", "Lists the subcommands."),
                CommandRow(
                    sub: "malloc-stats", 2, anyFlags, .server, "4.0.0", "",
                    "Refused: the allocator has no statistics."),
                CommandRow(
                    sub: "purge", 2, anyFlags, .server, "4.0.0", "",
                    "Accepted, but has no effect: memory is released automatically."),
                CommandRow(
                    sub: "stats", 2, anyFlags, .server, "4.0.0", "", "The metrics of INFO memory."),
                CommandRow(
                    sub: "usage", -3, [.readonly], .server, "4.0.0", "key [SAMPLES count]",
                    "How many bytes a key takes, with its value.", keys: .second),
            ]),
        CommandRow(
            .monitor, 1, [.admin, .noscript, .loading, .stale, .adminOnly], .none, .server, "1.0.0",
            "", "Shows every command that the server gets."),
        CommandRow(
            .acl, -2, [], .none, .server, "6.0.0", "", "Inspects users and command categories.",
            "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "cat", -2, userFlags, .server, "6.0.0", "[category]",
                    "The categories of commands, or the commands of one."),
                CommandRow(
                    sub: "deluser", -3, userOwnerFlags, .server, "6.0.0", "username [username ...]",
                    "Refused: DELETE /admin/users/{user} does it."),
                CommandRow(
                    sub: "dryrun", -4, userOwnerFlags, .server, "7.0.0",
                    "username command [arg [arg ...]]", "Whether a user may run a command."),
                CommandRow(
                    sub: "genpass", -2, userFlags, .server, "6.0.0", "[bits]",
                    "A random secret."),
                CommandRow(
                    sub: "getuser", 3, userOwnerFlags, .server, "6.0.0", "username",
                    "A user's permissions."),
                CommandRow(
                    sub: "help", 2, userFlags, .server, "6.0.0", "", "Lists the subcommands."),
                CommandRow(
                    sub: "list", 2, userOwnerFlags, .server, "6.0.0", "",
                    "Lists the rules of the default user and of this connection's user."),
                CommandRow(
                    sub: "load", 2, userOwnerFlags, .server, "6.0.0", "",
                    "Refused: there is no ACL file."),
                CommandRow(
                    sub: "log", -2, userOwnerFlags, .server, "6.0.0", "[count|RESET]",
                    "Always empty: failed logins are in the node's output."),
                CommandRow(
                    sub: "save", 2, userOwnerFlags, .server, "6.0.0", "",
                    "Refused: there is no ACL file."),
                CommandRow(
                    sub: "setuser", -3, userOwnerFlags, .server, "6.0.0",
                    "username [rule [rule ...]]",
                    "Refused: POST /auth/{user} creates a user."),
                CommandRow(
                    sub: "users", 2, userOwnerFlags, .server, "6.0.0", "",
                    "Lists the default user and this connection's user."),
                CommandRow(
                    sub: "whoami", 2, userFlags, .server, "6.0.0", "", "The connection's user."),
            ]),
        CommandRow(
            .debug, -2, [.admin, .noscript, .loading, .stale, .adminOnly], .none, .server, "1.0.0",
            "SLEEP seconds|DIGEST|DIGEST-VALUE key [key ...]|OBJECT key|POPULATE count [prefix [size]]|PROTOCOL type",
            "For test suites; available only in local mode.", acrossShards: .everyShard),
    ]
}
