/// Rows for streams and their consumer groups.
extension CommandTable {
    private static let trimSyntax = "MAXLEN|MINID [=|~] threshold [LIMIT count]"
    private static let readSyntax = "STREAMS key [key ...] id [id ...]"

    static let streams: [CommandRow] = [
        CommandRow(
            .xadd, -5, [.write, .denyoom, .fast], .one, .stream, "5.0.0",
            "key [NOMKSTREAM] [\(trimSyntax)] *|id field value [field value ...]",
            "Appends an entry to a stream and returns its id."),
        CommandRow(
            .xlen, 2, [.readonly, .fast], .one, .stream, "5.0.0", "key",
            "How many entries a stream has."),
        CommandRow(
            .xrange, -4, [.readonly], .one, .stream, "5.0.0", "key start end [COUNT count]",
            "The entries between two ids.", "O(log N) and O(M) for M entries", slices: .members),
        CommandRow(
            .xrevrange, -4, [.readonly], .one, .stream, "5.0.0", "key end start [COUNT count]",
            "The entries between two ids, the newest first.", "O(log N) and O(M) for M entries",
            slices: .members),
        CommandRow(
            .xread, -4, [.readonly, .blocking, .movablekeys], .afterStreams, .stream, "5.0.0",
            "[COUNT count] [BLOCK milliseconds] \(readSyntax)",
            "The entries after an id in each stream. It can wait for them.",
            "O(log N) and O(M) for M entries", acrossShards: .custom),
        CommandRow(
            .xtrim, -4, [.write], .one, .stream, "5.0.0", "key \(trimSyntax)",
            "Drops the oldest entries of a stream.", "O(log N)"),
        CommandRow(
            .xdel, -3, [.write, .fast, .writesSeveralKeys], .one, .stream, "5.0.0",
            "key id [id ...]", "Deletes entries.", "O(log N) for each id"),
        CommandRow(
            .xsetid, -3, [.write, .denyoom, .fast], .one, .stream, "5.0.0",
            "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
            "Sets the id that the next entry must exceed."),
        CommandRow(
            .xinfo, -2, [.readonly], .secondIfAny, .stream, "5.0.0", "",
            "The state of a stream and its groups.", "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "consumers", 4, [.readonly], .stream, "5.0.0", "key group",
                    "The consumers of a group.", "O(N) for N consumers", keys: .second),
                CommandRow(
                    sub: "groups", 3, [.readonly], .stream, "5.0.0", "key",
                    "The groups of a stream.", "O(N) for N groups", keys: .second),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .stream, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "stream", -3, [.readonly], .stream, "5.0.0", "key [FULL [COUNT count]]",
                    "The length, ids, and first and last entry of a stream.",
                    "O(1); with FULL, O(N) for N items", keys: .second),
            ]),
    ]

    static let consumerGroups: [CommandRow] = [
        CommandRow(
            .xgroup, -2, [.write, .denyoom, .writesSeveralKeys], .secondIfAny, .stream, "5.0.0",
            "", "Manages consumer groups.", "Depends on the subcommand",
            subcommands: [
                CommandRow(
                    sub: "create", -5, [.write, .denyoom], .stream, "5.0.0",
                    "key group id|$ [MKSTREAM] [ENTRIESREAD entries-read]",
                    "Creates a group that starts after an id.", keys: .second),
                CommandRow(
                    sub: "createconsumer", 5, [.write, .denyoom], .stream, "6.2.0",
                    "key group consumer", "Adds a consumer to a group.", keys: .second),
                CommandRow(
                    sub: "delconsumer", 5, [.write], .stream, "5.0.0", "key group consumer",
                    "Removes a consumer and its pending entries.", "O(N) for N pending entries",
                    keys: .second),
                CommandRow(
                    sub: "destroy", 4, [.write], .stream, "5.0.0", "key group",
                    "Removes a group.", keys: .second),
                CommandRow(
                    sub: "help", 2, [.loading, .stale], .stream, "5.0.0", "",
                    "Lists the subcommands."),
                CommandRow(
                    sub: "setid", -5, [.write], .stream, "5.0.0",
                    "key group id|$ [ENTRIESREAD entries-read]",
                    "Sets a group's last delivered id.", keys: .second),
            ]),
        CommandRow(
            .xreadgroup, -7, [.write, .blocking, .movablekeys, .writesSeveralKeys, .keepsValues],
            .afterStreams, .stream, "5.0.0",
            "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] \(readSyntax)",
            "Delivers new entries to one consumer of a group, or its pending ones again.",
            "O(log N) for each entry", acrossShards: .custom),
        CommandRow(
            .xack, -4, [.write, .fast], .one, .stream, "5.0.0", "key group id [id ...]",
            "Acknowledges pending entries.", "O(log N) for each id"),
        CommandRow(
            .xpending, -3, [.readonly], .one, .stream, "5.0.0",
            "key group [[IDLE min-idle-time] start end count [consumer]]",
            "The entries that were delivered and not acknowledged.",
            "O(log N) and O(M) for M entries"),
        CommandRow(
            .xclaim, -6, [.write, .fast, .keepsValues], .one, .stream, "5.0.0",
            "key group consumer min-idle-time id [id ...] [IDLE milliseconds] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
            "Transfers pending entries to another consumer.", "O(log N) for each id"),
        CommandRow(
            .xautoclaim, -6, [.write, .fast, .keepsValues], .one, .stream, "6.2.0",
            "key group consumer min-idle-time start [COUNT count] [JUSTID]",
            "Transfers long-idle pending entries to another consumer.",
            "O(log N) for each entry"),
    ]
}

/// Where the parts of XREAD and XREADGROUP are. The command itself checks their values.
public struct StreamReadIndices {
    /// Empty if the command is malformed.
    public private(set) var keys = 0..<0
    /// The indices of BLOCK's timeout and of the group's name; 0 if there is none.
    public private(set) var timeout = 0
    public private(set) var group = 0

    public init(_ arguments: RESPArguments) {
        var index = 1
        while index + 1 < arguments.count {
            let option = arguments[index]
            index += 1
            if option.equalsOption("streams") {
                let rest = arguments.count - index
                if rest % 2 == 0 { keys = index..<(index + rest / 2) }
                return
            } else if option.equalsOption("group") {
                group = index
                index += 2
            } else if !option.equalsOption("noack") {
                if option.equalsOption("block") { timeout = index }
                index += 1
            }
        }
    }
}

extension CommandMetadata {
    public var readsStreams: Bool { command == .xread || command == .xreadgroup }

    /// Whether these arguments may block their client. A read of streams does only with BLOCK.
    public func mayBlock(_ arguments: RESPArguments) -> Bool {
        flags.contains(.blocking) && (!readsStreams || StreamReadIndices(arguments).timeout > 0)
    }

    /// The same command, to be run like any that never blocks.
    public var nonBlocking: CommandMetadata {
        CommandMetadata(
            command: command, arity: arity, flags: flags.subtracting(.blocking),
            firstKey: firstKey, lastKey: lastKey, keyStep: keyStep, countAt: countAt,
            rowIndex: rowIndex)
    }
}
