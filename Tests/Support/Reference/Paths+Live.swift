extension Parameter {
    static let ofStreams = [
        initial, lastEventID, accessToken, from, states, raw, event, hold, linger, datastar,
    ]

    private static let states = Parameter(
        name: "states", location: .query,
        text:
            "`true` adds [the states](logs.md#follow-the-states) of each inbox that is named by key.",
        schema: #"{"type":"boolean"}"#)
    private static let raw = Parameter(
        name: "raw", location: .query,
        text: "`true` makes the data of each event the value itself, for htmx, Turbo and Datastar.",
        schema: #"{"type":"boolean"}"#)
    private static let event = Parameter(
        name: "event", location: .query,
        text: "A name for the events. `*` names each one `table/key`.",
        schema: #"{"type":"string","minLength":1,"maxLength":128}"#)
    private static let hold = Parameter(
        name: "hold", location: .query,
        text:
            "`table/key`: a record that is created if it is absent, and kept alive while the stream "
            + "is open. It needs the right to write that key.",
        schema: #"{"type":"string","pattern":"^[A-Za-z0-9-][A-Za-z0-9._-]{0,127}/.{1,1024}$"}"#,
        isRepeated: true)
    private static let linger = Parameter(
        name: "linger", location: .query,
        text: "How long a held record outlives its last client: `10s` by default, at most `1h`.",
        schema: #"{"type":"string"}"#)
    private static let datastar = Parameter(
        name: "datastar", location: .query, text: "Ignored. Datastar adds it to every request.",
        schema: #"{"type":"string"}"#)
    private static let from = Parameter(
        name: "from", location: .query,
        text:
            "Where to begin in a [log](logs.md) that is named by key: `start`, `end` (the default), `-20` for "
            + "the last 20 entries, or an offset. `table/key:start` is for one log of several.",
        schema:
            #"{"type":"string","pattern":"^(start|end|-[0-9]{1,4}|[0-9]{16}_[0-9]{16}|.+/.+:.+)$"}"#
    )

    fileprivate static let initial = Parameter(
        name: "initial", location: .query,
        text: "`false` skips the existing records and sends only changes.",
        schema: #"{"type":"boolean"}"#)
    fileprivate static let lastEventID = Parameter(
        name: "lastEventId", location: .query,
        text:
            "The `id:` of the last event you received: the stream continues after it. Browsers send it "
            + "by themselves, as `Last-Event-ID`.", schema: #"{"type":"string"}"#)
    fileprivate static let accessToken = Parameter(
        name: "access_token", location: .query,
        text: "The token, for a browser's `EventSource`, which can't send it as a header.",
        schema: #"{"type":"string"}"#)
}

extension Reply {
    fileprivate static let events = Reply(
        status: 200,
        text:
            "An endless stream. Each event is an `Event`, as one line of JSON after `data:`.",
        schema: #"{"type":"string"}"#, type: "text/event-stream")
    fileprivate static let upgrade = Reply(
        status: 101, text: "A WebSocket, for a request with `Upgrade: websocket`.")
}

extension Paths {
    private static let firstEvent =
        #"data: {"event":"Updated","table":"flights","key":"LH454","initial":true,"value":{"value":{"gate":"B42"},"version":4,"timestamp":1797508689136,"owner":"alice"}}"#

    private static func subscribing(
        _ path: String, _ name: String, _ title: String, _ text: String, _ parameters: [Parameter],
        _ sample: String
    ) -> PathDescription {
        PathDescription(
            path: path, group: .updates,
            operations: [
                Operation(
                    method: "GET", name: name, title: title, text: text, access: .readers,
                    parameters: parameters + Parameter.ofStreams,
                    replies: [
                        .events, .badRequest, .notReadable,
                        .error(
                            403,
                            "The record belongs to another user, and the table's read rule is `owner`."
                        ),
                    ],
                    sample: Sample(sample, reply: firstEvent))
            ])
    }

    static let keyStream = subscribing(
        "/{table}/subscribe/{key}", "watchKey", "Subscribe to a key",
        """
        The current record first, then every change, with no gap and no duplicate between the two. The key \
        need not exist yet. [Live updates](live-updates.md) has the details.
        """, [.table, .key], "/flights/subscribe/LH454")

    static let tableStream = subscribing(
        "/{table}/subscribe", "watchTable", "Subscribe to a table, or a part of it",
        "Without `key` and `prefix`, it covers the whole table. A connection takes up to 256 keys and prefixes.",
        [
            .table,
            Parameter(
                name: "key", location: .query, text: "A key to subscribe to.",
                schema: #"{"type":"string","minLength":1,"maxLength":1024}"#, isRepeated: true),
            Parameter(
                name: "prefix", location: .query, text: "A prefix of the keys to subscribe to.",
                schema: #"{"type":"string","maxLength":1024}"#, isRepeated: true),
        ], "/flights/subscribe?prefix=LH")

    static let stream = subscribing(
        "/subscribe", "watchTopics", "Subscribe to keys of several tables",
        "It needs a `topic`, or a `hold`.",
        [
            Parameter(
                name: "topic", location: .query,
                text: "`table/key`, or `table/prefix*` for all keys with that prefix.",
                schema:
                    ##"{"type":"string","pattern":"^[A-Za-z0-9-][A-Za-z0-9._-]{0,127}/.{1,1024}$"}"##,
                isRepeated: true)
        ], "/subscribe?topic=flights/LH454&topic=weather/*")

    static let subscriberCount = PathDescription(
        path: "/{table}/subscribers/{key}", group: .updates,
        operations: [
            Operation(
                method: "GET", name: "countSubscribers", title: "Count a key's subscribers",
                text: "Includes subscribers of its table, and of a prefix that matches it.",
                access: .readers,
                parameters: [.table, .key],
                replies: [
                    Reply(
                        status: 200, text: "The count.",
                        schema:
                            #"{"type":"object","required":["count"],"properties":{"count":{"type":"integer"}}}"#
                    ), .badRequest, .notReadable,
                ],
                sample: Sample("/flights/subscribers/LH454", reply: #"{"count":0}"#))
        ])

    static let publish = PathDescription(
        path: "/{table}/publish/{key}", group: .updates,
        operations: [
            Operation(
                method: "POST", name: "publishMessage", title: "Send a message that is not stored",
                text: """
                    The key's current subscribers, on any node, get the event `Published`. It is never \
                    replayed. It needs the right to write the key, and is limited to 64 KiB.
                    """,
                access: .owner, parameters: [.table, .key],
                body: Body(text: "Any JSON as `value`.", schema: Schemas.reference("Value")),
                replies: [
                    Reply(
                        status: 202, text: "The message was accepted.",
                        schema:
                            #"{"type":"object","required":["message"],"properties":{"message":{"type":"string"}}}"#
                    ), .badRequest, .noToken, .tooLong, .notJSON,
                    .error(429, "The topic's subscribers are behind. The message was not sent."),
                    .full,
                ],
                sample: Sample(
                    "/flights/publish/LH454", body: #"{"value":"last call"}"#,
                    reply: #"{"message":"Published"}"#))
        ])

    static let socket = PathDescription(
        path: "/ws", group: .updates,
        operations: [
            Operation(
                method: "GET", name: "openSocket",
                title: "Read, write and subscribe on one WebSocket",
                text: "[WebSocket](websocket.md) describes the messages.", access: .anyone,
                parameters: [.accessToken],
                replies: [
                    .upgrade, .badRequest, .error(426, "The request is not a WebSocket upgrade."),
                ],
                sample: Sample(
                    "/ws", reply: #"{"id":1,"status":404,"error":"Key not found"}"#, curl: "",
                    javascript: """
                        const socket = new WebSocket('ws://127.0.0.1:6660/ws')
                        socket.onopen = () => socket.send('{"id":1,"op":"get","table":"flights","key":"none"}')
                        socket.onmessage = ({ data }) => { console.log(data); socket.close() }
                        """,
                    python: """
                        from websockets.sync.client import connect  # pip install websockets
                        with connect("ws://127.0.0.1:6660/ws") as socket:
                            socket.send('{"id":1,"op":"get","table":"flights","key":"none"}')
                            print(socket.recv())
                        """))
        ])
}
