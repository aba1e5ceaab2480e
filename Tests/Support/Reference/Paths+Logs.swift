extension Parameter {
    static let fromParameter = Parameter(
        name: "from", location: .query,
        text:
            "For a [log](logs.md): adds the `offset` at which a stream with this `from` would begin.",
        schema: #"{"type":"string","pattern":"^(start|end|-[0-9]{1,4}|[0-9]{16}_[0-9]{16})$"}"#)

    static let countedAfter = Parameter(
        name: "after", location: .query,
        text:
            "For a log, instead of `from`: adds `after`, the number of entries that follow this offset.",
        schema: #"{"type":"string","pattern":"^(start|[0-9]{16}_[0-9]{16})$"}"#)

    fileprivate static let ofAppend: [Parameter] = [
        Parameter(
            name: "id", location: .query,
            text:
                "For [an inbox](logs.md#ids-and-states): the entry replaces the older one with this id, of 1 to 128 bytes.",
            schema: Schemas.entryID),
        Parameter(
            name: "quiet", location: .query,
            text: "`true` gives the entry the state of the one that it replaces.",
            schema: #"{"type":"boolean"}"#),
        Parameter(
            name: "state", location: .query,
            text: "For an inbox: the entry's first state. It can't be given with `quiet`.",
            schema: #"{"type":"string","pattern":"^(unread|read|archived)$"}"#),
        Parameter(
            name: "hooks", location: .query,
            text: "`false` [mutes the entry](logs.md#mute-an-entry): no hook sends it.",
            schema: #"{"type":"boolean"}"#),
        Parameter(
            name: "time", location: .query,
            text:
                "[Imports an old entry](logs.md#import-old-entries) with this time, in Unix milliseconds. No hook sends it.",
            schema: #"{"type":"integer","minimum":1,"maximum":999999999999999}"#),
        .ttl, .limit("keep", "The maximum number of entries to keep."),
        .limit("keep_bytes", "The maximum number of bytes to keep."),
        Parameter(
            name: "keep_for", location: .query,
            text: "How long the log keeps an entry, as in `7d`.",
            schema: #"{"type":"string","pattern":"^(0|[1-9][0-9]{0,3}(d|h|m|s|ms)?)$"}"#),
        Parameter(
            name: "If-None-Match", location: .header,
            text: "`*`: only if there is no such log yet.",
            schema: #"{"type":"string","pattern":"^[*]$"}"#),
        Parameter(
            name: "Idempotency-Key", location: .header,
            text:
                "Makes [a retry](logs.md#retry-safely) safe for five minutes: it appends nothing, and gets the first answer.",
            schema: #"{"type":"string","pattern":"^[!-~]{1,255}$"}"#),
    ]

    fileprivate static func limit(_ name: String, _ text: String) -> Parameter {
        Parameter(
            name: name, location: .query, text: text,
            schema: #"{"type":"integer","minimum":0,"maximum":999999999999999}"#)
    }
}

extension Reply {
    fileprivate static let notAnInbox = Reply.error(
        409,
        "It needs [an inbox](logs.md#ids-and-states): a JSON log with a `keep` of at most 1,000, in a table of your own."
    )
}

extension Paths {
    static let append = PathDescription(
        path: "/{table}/append/{key}", group: .records,
        operations: [
            Operation(
                method: "POST", name: "append", title: "Append to a log",
                text: """
                    Adds an entry to a [log](logs.md), and creates the log if there is none. Every subscriber \
                    gets every entry, in order. A limit or a `ttl` that is left out stays as it is, and 0 \
                    removes a limit. A table's first log makes it [ordered](logs.md#ordered-tables).
                    """,
                access: .owner, parameters: [.table, .key, .ifMatch] + Parameter.ofAppend,
                body: Body(text: "Any JSON as `value`.", schema: Schemas.reference("Value")),
                replies: [
                    Reply(
                        status: 201, text: "The offset after the new entry.",
                        schema:
                            #"{"type":"object","required":["offset"],"properties":{"offset":{"type":"string"}}}"#
                    ), .badRequest, .noToken, .notFound,
                    .error(
                        409,
                        "The key holds no log, a closed log, or a log that is not JSON. Or the `Idempotency-Key` had another entry. Or `id`, `quiet` or `state` is given, and the log is no inbox. Or `time` is too early, or in the future. Or the table [refuses its first log](logs.md#ordered-tables)."
                    ),
                    .changed,
                    .error(
                        413,
                        "The value is longer than `--max-value`, or the inbox is [too large to free its replaced entries](logs.md#memory-of-an-inbox)."
                    ),
                    .notJSON, .full,
                ],
                sample: Sample(
                    "/inbox/append/alice?keep=1000", body: #"{"value":"Your flight is boarding"}"#,
                    reply: #"{"offset":"0001798320647123_…"}"#))
        ])

    static let batchAppend = PathDescription(
        path: "/{table}/append", group: .records,
        operations: [
            Operation(
                method: "POST", name: "appendToMany", title: "Append to many logs",
                text: """
                    Adds one entry to [each of many logs](logs.md#append-to-many-logs), or [different \
                    entries](logs.md#append-different-entries). If you may not write one of the keys, nothing \
                    is stored. After that, each entry succeeds or fails by itself.
                    """,
                access: .owner, parameters: [.table] + Parameter.ofAppend,
                body: Body(
                    text:
                        "Up to 10,000 `keys`, each named once, and any JSON as `value`. Or up to 10,000 `entries`, each with its `key` and `value`.",
                    schema: Schemas.reference("AnyBatch")),
                replies: [
                    Reply(
                        status: 200,
                        text:
                            "Each entry has an offset or an error: by its key for `keys`, and by its position for `entries`. Repeat those with the status 503.",
                        schema: Schemas.reference("BatchResult")),
                    .badRequest, .noToken, .notFound,
                    .error(
                        413,
                        "The entries' values exceed 16 MiB together, or there are too many entries: over 10,000, or over the burst of `--rate`."
                    ),
                    .notJSON, .full,
                ],
                sample: Sample(
                    "/inbox/append?keep=1000",
                    body: #"{"keys":["alice","carol"],"value":"The gate has changed"}"#,
                    reply:
                        #"{"offsets":{"alice":"0001798320647124_…","carol":"0001798320647124_…"},"errors":{}}"#
                ))
        ])

    static let entryPages = PathDescription(
        path: "/{table}/entries/{key}", group: .records,
        operations: [
            Operation(
                method: "GET", name: "readEntries", title: "Read a log by pages",
                text: """
                    Returns [a log's entries](logs.md#read-by-pages), newest first. While `more` is true, \
                    pass the last entry's `offset` as `before` to get older ones.
                    """,
                access: .readers,
                parameters: [
                    .table, .key,
                    Parameter(
                        name: "before", location: .query,
                        text: "Only entries with a smaller offset.", schema: Schemas.offset),
                    Parameter(
                        name: "limit", location: .query,
                        text: "The maximum number of entries; 20 by default.",
                        schema: #"{"type":"integer","minimum":1,"maximum":1000}"#),
                    Parameter(
                        name: "id", location: .query,
                        text: "For an inbox: only the entry with this id.", schema: Schemas.entryID),
                    Parameter(
                        name: "state", location: .query,
                        text: "For an inbox: only entries with these states, as in `unread,read`.",
                        schema:
                            #"{"type":"string","pattern":"^(unread|read|archived)(,(unread|read|archived)){0,2}$"}"#
                    ),
                ],
                replies: [
                    Reply(
                        status: 200,
                        text:
                            "A page. It ends early at about 1 MiB. An append's `If-Match` takes its `ETag`.",
                        schema: Schemas.reference("EntryPage")),
                    .badRequest, .notReadable, .error(404, "There is no such log."), .notAnInbox,
                    .error(
                        413,
                        "The next entry can't be shown. The error names the `before` that skips it."
                    ),
                ],
                sample: Sample(
                    "/inbox/entries/alice?limit=1",
                    reply:
                        #"{"entries":[{"offset":"0001798320647124_…","state":"unread","time":1798320647124,"value":"The gate has changed"}],"more":true,"unread":2,"revision":905678114357248}"#
                )),
            Operation(
                method: "DELETE", name: "deleteEntry", title: "Delete an entry of a log",
                text: """
                    Give either `offset` or `id`. The other entries keep their offsets. Only an inbox's \
                    subscribers with `states=true` get an event.
                    """,
                access: .owner,
                parameters: [
                    .table, .key,
                    Parameter(
                        name: "offset", location: .query, text: "The entry's offset.",
                        schema: Schemas.offset),
                    Parameter(
                        name: "id", location: .query, text: "For an inbox: the entry's id.",
                        schema: Schemas.entryID),
                ],
                replies: [
                    Reply(
                        status: 200, text: "The entry is deleted.",
                        schema:
                            #"{"type":"object","required":["deleted"],"properties":{"deleted":{"type":"integer"}}}"#
                    ),
                    .badRequest, .noToken, .error(404, "There is no such log or entry."),
                    .notAnInbox,
                ],
                sample: Sample(
                    "/inbox/entries/alice?offset=0001798320647124_0000000000000000",
                    reply: #"{"deleted":1}"#)),
        ])

    static let mark = PathDescription(
        path: "/{table}/mark/{key}", group: .records,
        operations: [
            Operation(
                method: "POST", name: "markEntries", title: "Mark entries of an inbox",
                text: """
                    Sets [the state of entries](logs.md#ids-and-states), and ignores those that are gone. \
                    It needs the right to write the log, or [the claim `mark`](access.md#mark-an-inbox).
                    """,
                access: .owner, parameters: [.table, .key],
                body: Body(
                    text:
                        "Up to 1,000 `offsets` and their `state`. Or `up_to` and the state `read`, which leaves archived entries as they are.",
                    schema: Schemas.reference("Mark")),
                replies: [
                    Reply(
                        status: 200, text: "The number of unread entries.",
                        schema:
                            #"{"type":"object","required":["unread"],"properties":{"unread":{"type":"integer"}}}"#
                    ),
                    .badRequest, .noToken, .error(403, "You may not mark this log."),
                    .error(404, "There is no such log."), .notAnInbox,
                    .error(413, "In a cluster, the mark touches over 14 MiB of entries."), .notJSON,
                ],
                sample: Sample(
                    "/inbox/mark/alice",
                    body: #"{"up_to":"0001798320647124_0000000000000000","state":"read"}"#,
                    reply: #"{"unread":0}"#))
        ])
}
