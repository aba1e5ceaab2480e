extension Parameter {
    static let place = Parameter(
        name: "from", place: .query,
        text:
            "For a [log](logs.md): adds the `offset` at which a stream with this `from` would begin.",
        schema: #"{"type":"string","pattern":"^(start|end|-[0-9]{1,4}|[0-9]{16}_[0-9]{16})$"}"#)

    static let countedAfter = Parameter(
        name: "after", place: .query,
        text:
            "For a log, instead of `from`: adds `after`, the number of entries that follow this offset.",
        schema: #"{"type":"string","pattern":"^(start|[0-9]{16}_[0-9]{16})$"}"#)

    fileprivate static func limit(_ name: String, _ text: String) -> Parameter {
        Parameter(
            name: name, place: .query, text: text,
            schema: #"{"type":"integer","minimum":0,"maximum":999999999999999}"#)
    }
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
                    removes a limit.
                    """,
                access: .owner,
                parameters: [
                    .table, .key, .ttl, .limit("keep", "The maximum number of entries to keep."),
                    .limit("keep_bytes", "The maximum number of bytes to keep."),
                    Parameter(
                        name: "keep_for", place: .query,
                        text: "How long the log keeps an entry, as in `7d`.",
                        schema: #"{"type":"string","pattern":"^(0|[1-9][0-9]{0,3}(d|h|m|s|ms)?)$"}"#
                    ),
                    .ifMatch,
                    Parameter(
                        name: "If-None-Match", place: .header,
                        text: "`*`: only if there is no such log yet.",
                        schema: #"{"type":"string","pattern":"^[*]$"}"#),
                    Parameter(
                        name: "Idempotency-Key", place: .header,
                        text:
                            "Makes [a retry](logs.md#retry-safely) safe for five minutes: it appends nothing, and gets the first answer.",
                        schema: #"{"type":"string","pattern":"^[!-~]{1,255}$"}"#),
                ],
                body: Body(text: "Any JSON as `value`.", schema: Schemas.reference("Value")),
                replies: [
                    Reply(
                        status: 201, text: "The offset after the new entry.",
                        schema:
                            #"{"type":"object","required":["offset"],"properties":{"offset":{"type":"string"}}}"#
                    ), .badRequest, .noToken, .notFound,
                    .error(
                        409,
                        "The key holds no log, a closed log, or a log that is not JSON. Or the `Idempotency-Key` had another value."
                    ),
                    .changed, .tooLong, .notJSON, .full,
                ],
                sample: Sample(
                    "/inbox/append/alice?keep=1000", body: #"{"value":"Your flight is boarding"}"#,
                    answer: #"{"offset":"0001798320647123_…"}"#))
        ])
}
