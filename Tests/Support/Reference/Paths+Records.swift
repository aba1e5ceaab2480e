/// The paths that are described by hand, in the order of the reference.
///
/// A test compares this with the routes of the node, and fails where a path, a
/// method or a parameter is missing on either side.
public enum Paths {
    static let described: [PathDescription] = [
        record, defaultRecord, store, keys, count, home, keyStream, tableStream, stream,
        subscriberCount,
        publish, append, batchAppend, entryPages, mark, durableLog, socket, table, tables,
        ownRecord,
        ownKeys, ownStream,
        ownStreams, usage,
        usageStats,
        login, signup, session, renewal, revocation, apiKeys, apiKey, users, oneUser, health, ready,
        metrics,
        stats, membership, problems, channels, activity, connections, connection,
        snapshot, backup, restore, join, file, filePiece,
        password, logout, hook, hooks, allHooks, anyHook, pushKey,
    ]
}

// MARK: What several paths share

extension Parameter {
    static let table = Parameter(
        name: "table", location: .path,
        text:
            "Created by its first record. 1 to 128 letters, digits, dots, dashes and underscores.",
        schema:
            Schemas.tableName,
        isRequired: true)
    static let key = Parameter(
        name: "key", location: .path,
        text: "1 to 1024 bytes, percent-encoded. A slash needs no encoding: `rooms/7` is one key.",
        schema: #"{"type":"string","minLength":1,"maxLength":1024}"#, isRequired: true)
    static let ttl = Parameter(
        name: "ttl", location: .query,
        text:
            "The record's TTL, as in `30s`, `1h30m` or `7d`. Without it, the record never expires.",
        schema:
            ##"{"type":"string","pattern":"^(?=.*[1-9])(([0-9]{1,4}d)?([0-9]{1,5}h)?([0-9]{1,7}m)?([0-9]{1,9}s)?([0-9]{1,12}ms)?|[0-9]{1,9})$"}"##
    )
    /// An ETag, or a star. openapi-python-client drops an operation that has `const` in a header.
    private static let tagSchema = ##"{"type":"string","pattern":"^([*]|(W/)?\"[!#-~]*\")$"}"##
    static let ifMatch = Parameter(
        name: "If-Match", location: .header,
        text: "Only if the record matches an `ETag`, or its version in quotes, `\"3\"`.",
        schema: Self.tagSchema)
    static let ifNoneMatch = Parameter(
        name: "If-None-Match", location: .header,
        text: "`*`: only if there is no such record yet.", schema: Self.tagSchema)
    static let unchanged = Parameter(
        name: "If-None-Match", location: .header,
        text: "An `ETag`. The response is 304 without a body if the record has not changed.",
        schema: Self.tagSchema)
    static let prefix = Parameter(
        name: "prefix", location: .query, text: "Only keys that begin with this.",
        schema: #"{"type":"string","maxLength":1024}"#)
    static let limit = Parameter(
        name: "limit", location: .query,
        text: "The maximum number of results. Without it, all are streamed.",
        schema: #"{"type":"integer","minimum":1,"maximum":10000}"#)
    static let cursor = Parameter(
        name: "cursor", location: .query,
        text: "The cursor from the `Link` header of the previous page.",
        schema:
            ##"{"type":"string","pattern":"^([A-Za-z0-9_-]{4})*([A-Za-z0-9_-]{4}|[A-Za-z0-9_-][AQgw]|[A-Za-z0-9_-]{2}[AEIMQUYcgkosw048])$"}"##
    )
}

extension Reply {
    static func record(_ status: Int, _ text: String) -> Reply {
        Reply(
            status: status, text: text, schema: Schemas.reference("Record"),
            headers: [("ETag", "Identifies this state of the record, for `If-Match`.")])
    }

    static func error(_ status: Int, _ text: String) -> Reply {
        Reply(status: status, text: text, schema: Schemas.reference("Error"))
    }

    static let noToken = error(
        401, "No token, a token that has expired, or somebody else's record.")
    static let notReadable = error(401, "The table is not public: send a token.")
    static let notFound = error(404, "There is no such record.")
    static let badRequest = error(400, "The request is invalid. The error says why.")
    static let changed = Reply(
        status: 412,
        text: "The precondition failed. The body is the current record, if there is one.",
        schema:
            ##"{"anyOf":[{"$ref":"#/components/schemas/Record"},{"$ref":"#/components/schemas/Error"}]}"##
    )
    static let notJSON = error(415, "The body is not sent as `application/json`.")
    static let tooLong = error(413, "The value is longer than `--max-value`.")
    static let full = error(
        507, "The node is at `--max-memory`, its disk is full, or the owner's quota is used up.")
    static let notAdmin = error(403, "Only the admin may do this.")
}

// MARK: Records

extension Paths {
    static let record = PathDescription(
        path: "/{table}/key/{key}", group: .records,
        operations: [
            Operation(
                method: "PUT", name: "putRecord", title: "Write a record",
                text: """
                    Creates or replaces the record. Every subscriber of the key gets the change at \
                    once. The user who creates a record owns it, and nobody else can change it.
                    """,
                access: .owner, parameters: [.table, .key, .ttl, .ifMatch, .ifNoneMatch],
                body: Body(text: "Any JSON as `value`.", schema: Schemas.reference("Value")),
                replies: [
                    .record(201, "The record as it is now."), .badRequest, .noToken, .changed,
                    .tooLong,
                    .notJSON, .full,
                ],
                sample: Sample(
                    "/flights/key/LH454?ttl=1d", body: #"{"state":"boarding","gate":"B42"}"#,
                    reply:
                        #"{"value":{"state":"boarding","gate":"B42"},"version":1,"timestamp":1797508689136,"owner":"alice","expires_at":1797595089136}"#
                )),
            Operation(
                method: "GET", name: "getRecord", title: "Read a record",
                text: "A version counts the changes of its key. `HEAD` answers without the body.",
                access: .readers,
                parameters: [.table, .key, .fromParameter, .countedAfter, .unchanged],
                replies: [
                    .record(200, "The record."), Reply(status: 304, text: "It has not changed."),
                    .badRequest, .notReadable, .notFound,
                    .error(413, "The value is too large to be shown as JSON."),
                ],
                sample: Sample(
                    "/flights/key/LH454",
                    reply:
                        #"{"value":{"state":"boarding","gate":"B42"},"version":1,"timestamp":1797508689136,"owner":"alice","expires_at":1797595089136}"#
                )),
            Operation(
                method: "PATCH", name: "patchRecord", title: "Change fields of a record",
                text: """
                    The body is a JSON merge patch (RFC 7396): it sets the fields that it names, removes those that are \
                    `null`, and keeps all others. A patch may have 1 MiB and 32,768 fields, and the objects that it changes \
                    100,000 fields. Beyond these [limits](transactions.md#limits-for-json) it gets 413.
                    """,
                access: .owner, parameters: [.table, .key, .ttl, .ifMatch],
                body: Body(
                    text: "The fields to change.", schema: Schemas.reference("Patch"),
                    types: ["application/json", "application/merge-patch+json"]),
                replies: [
                    .record(200, "The record as it is now."), .badRequest, .noToken, .notFound,
                    .error(409, "The value is not an object."), .changed, .tooLong, .notJSON, .full,
                ],
                sample: Sample(
                    "/flights/key/LH454", body: #"{"gate":"B44"}"#,
                    reply:
                        #"{"value":{"state":"boarding","gate":"B44"},"version":2,"timestamp":1797508689165,"owner":"alice","expires_at":1797595089136}"#
                )),
            Operation(
                method: "DELETE", name: "deleteRecord", title: "Delete a record",
                text: "Subscribers receive `Deleted`.", access: .owner,
                parameters: [.table, .key, .ifMatch],
                replies: [
                    Reply(
                        status: 200, text: "Deleted.", schema: Schemas.reference("Message")),
                    .badRequest, .noToken, .notFound, .changed,
                ],
                sample: Sample(
                    "/flights/key/LH454", reply: #"{"message":"Deleted locally"}"#)),
        ])

    /// The record operations for the table `default`, under the shorter path `/key/{key}`.
    static let defaultRecord = {
        var path = record
        path.path = "/key/{key}"
        path.operations = path.operations.map { operation in
            var operation = operation
            operation.name = operation.name.replacing("Record", with: "DefaultRecord")
            operation.title += " of the table `default`"
            operation.text = "Short for `/default/key/{key}`."
            operation.parameters.removeFirst()
            operation.sample.path = operation.sample.path.replacing("/flights", with: "")
            return operation
        }
        return path
    }()

    static let keys = PathDescription(
        path: "/{table}/keys", group: .records,
        operations: [
            Operation(
                method: "GET", name: "listKeys", title: "List keys",
                text: "Sorted by their bytes.", access: .readers,
                parameters: [.table, .prefix, .limit, .cursor],
                replies: [
                    Reply(
                        status: 200, text: "The keys.",
                        schema: #"{"type":"array","items":{"type":"string"}}"#,
                        headers: [("Link", "The URL of the next page, if there is one.")]),
                    .badRequest, .notReadable, .error(404, "There is no such table."),
                ],
                sample: Sample("/flights/keys?prefix=LH", reply: #"["LH454","LH455"]"#)),
            Operation(
                method: "POST", name: "getRecords", title: "Read several records",
                text: "Missing keys are left out of the response.", access: .readers,
                parameters: [.table],
                body: Body(
                    text: "The keys, as a list or as `{\"keys\":[…]}`.",
                    schema:
                        #"{"type":"array","maxItems":100000,"items":{"type":"string","minLength":1,"maxLength":1024}}"#
                ),
                replies: [
                    Reply(
                        status: 200, text: "The records by their keys.",
                        schema: Schemas.reference("Records")),
                    .badRequest, .notReadable, .error(404, "There is no such table."), .notJSON,
                ],
                sample: Sample(
                    "/flights/keys", body: #"["LH454","LH456"]"#,
                    reply:
                        #"{"LH454":{"value":{"gate":"B42"},"version":4,"timestamp":1797508689136,"owner":"alice"}}"#
                )),
            Operation(
                method: "DELETE", name: "deleteRecords", title: "Delete by prefix",
                text: """
                    Deletes the records that you may both read and change, and leaves the others. Subscribers receive `Deleted` \
                    for each, unless they [read too slowly](live-updates.md). It is not atomic: a key that is written meanwhile may stay. After an error, send it again.
                    """,
                access: .owner,
                parameters: [
                    .table,
                    Parameter(
                        name: "prefix", location: .query,
                        text: "The keys that begin with this. An empty prefix is the whole table.",
                        schema: Parameter.prefix.schema, isRequired: true),
                ],
                replies: [
                    Reply(
                        status: 200, text: "How many were deleted.",
                        schema:
                            #"{"type":"object","required":["deleted"],"properties":{"deleted":{"type":"integer"}}}"#
                    ),
                    .badRequest,
                    .error(
                        401,
                        "No token, or one that has expired or was revoked, even during the request."
                    ),
                    .error(403, "You may change no key with this prefix."),
                    .error(409, "In a cluster: the table is strong. Delete its keys one by one."),
                ], sample: Sample("/flights/keys?prefix=LH455", reply: #"{"deleted":1}"#)),
        ])

    static let count = PathDescription(
        path: "/{table}/count", group: .records,
        operations: [
            Operation(
                method: "GET", name: "countRecords", title: "Count records",
                text:
                    "Counts the records that you may read. The time grows with the number of keys that have the prefix.",
                access: .readers, parameters: [.table, .prefix],
                replies: [
                    Reply(
                        status: 200, text: "The count; 0 if there is no such table.",
                        schema:
                            #"{"type":"object","required":["count"],"properties":{"count":{"type":"integer"}}}"#
                    ), .badRequest, .notReadable,
                ], sample: Sample("/flights/count?prefix=LH", reply: #"{"count":2}"#))
        ])

    static let store = PathDescription(
        path: "/{table}/store", group: .records,
        operations: [
            Operation(
                method: "POST", name: "putRecords", title: "Write several records",
                text: """
                    If one of them belongs to somebody else, none is written. Otherwise each is a separate write. \
                    `ttl` applies to all of them.
                    """,
                access: .owner, parameters: [.table, .ttl],
                body: Body(text: "Values by their keys.", schema: Schemas.reference("Values")),
                replies: [
                    Reply(
                        status: 200, text: "How many were written.",
                        schema: Schemas.reference("Stored")),
                    .badRequest, .noToken, .tooLong, .notJSON, .full,
                ],
                sample: Sample(
                    "/flights/store", body: #"{"LH454":{"gate":"B42"},"LH455":{"gate":"A18"}}"#,
                    reply: #"{"stored":2}"#)),
            Operation(
                method: "GET", name: "listRecords", title: "List records",
                text: "The records, by key.",
                access: .readers, parameters: [.table, .prefix, .limit, .cursor],
                replies: [
                    Reply(
                        status: 200, text: "The records by their keys.",
                        schema: Schemas.reference("Records"),
                        headers: [("Link", "The URL of the next page, if there is one.")]),
                    .badRequest, .notReadable, .error(404, "There is no such table."),
                ],
                sample: Sample(
                    "/flights/store?limit=1",
                    reply:
                        #"{"LH454":{"value":{"gate":"B42"},"version":4,"timestamp":1797508689136,"owner":"alice"}}"#
                )),
        ])

    /// A page for people, at a path that also takes a POST.
    static func page(_ path: String, _ name: String, _ title: String, _ text: String) -> Operation {
        Operation(
            method: "GET", name: name, title: title, text: text, access: .anyone,
            replies: [
                Reply(
                    status: 200, text: "A page.", schema: #"{"type":"string"}"#, type: "text/html")
            ],
            sample: Sample(path, reply: "", javascript: "", python: ""))
    }

    static let home = PathDescription(
        path: "/", group: .records,
        operations: [
            page(
                "/", "getHome", "Open the landing page",
                "Only a [local request](access.md#the-admin-on-your-own-machine) gets it. All others get the sign-in page. [The documentation](../README.md) is at `/docs`."
            ),
            Operation(
                method: "POST", name: "putDefaultRecords",
                title: "Write several records of the table `default`",
                text: "Short for `POST /default/store`.", access: .owner, parameters: [.ttl],
                body: Body(text: "Values by their keys.", schema: Schemas.reference("Values")),
                replies: [
                    Reply(
                        status: 200, text: "How many were written.",
                        schema: Schemas.reference("Stored")),
                    .badRequest, .noToken, .tooLong, .notJSON, .full,
                ],
                sample: Sample(
                    "/", body: #"{"gate":"B42","state":"boarding"}"#, reply: #"{"stored":2}"#)),
        ])

    // MARK: Tables

    static let tables = PathDescription(
        path: "/admin/tables", group: .tables,
        operations: [
            Operation(
                method: "GET", name: "listTables", title: "List the tables",
                text: """
                    The tables that have records or rules, by name, except private spaces. `bytes` counts keys and \
                    values; above 1024 keys it may be an estimate. `listeners` is the number of its subscribers on this node.
                    """,
                access: .admin,
                replies: [
                    Reply(
                        status: 200, text: "The tables.",
                        schema:
                            #"{"type":"object","required":["tables"],"properties":{"tables":{"type":"array","items":{"type":"object","required":["name","keys","bytes","listeners","read","write","consistency"]}}}}"#
                    ), .badRequest, .error(401, "No token, or one that has expired."), .notAdmin,
                ],
                sample: Sample(
                    "/admin/tables",
                    reply:
                        #"{"tables":[{"name":"default","keys":3,"bytes":65,"listeners":0,"read":"public","write":"owner","consistency":"eventual"}]}"#
                ))
        ])

    static let table = PathDescription(
        path: "/{table}", group: .tables,
        operations: [
            Operation(
                method: "GET", name: "getTable", title: "Read a table's rules",
                text: "[Who may read and write](access.md) has more.", access: .anyone,
                parameters: [.table],
                replies: [
                    Reply(status: 200, text: "The rules.", schema: Schemas.reference("Table")),
                    .badRequest, .error(404, "There is no such table."),
                ],
                sample: Sample(
                    "/flights",
                    reply:
                        #"{"table":"flights","read":"public","write":"owner","consistency":"eventual","spread":true}"#
                )),
            Operation(
                method: "PUT", name: "putTable", title: "Set a table's rules",
                text: """
                    They apply at once, also to open connections. `keep` and `keep_for` \
                    [trim all logs](logs.md#limit-all-logs-of-a-table) of the table. \
                    An [ordered table](logs.md#ordered-tables) never becomes eventual again, and \
                    `"consistency":"eventual"` keeps logs out of a table.
                    """,
                access: .admin, parameters: [.table],
                body: Body(
                    text: "A rule that is left out stays as it is.",
                    schema: Schemas.reference("TableRules")),
                replies: [
                    Reply(status: 200, text: "The rules.", schema: Schemas.reference("Table")),
                    .badRequest, .error(401, "No token, or one that has expired."), .notAdmin,
                    .error(409, "The table can't change to this `consistency` or `spread`."),
                    .full,
                ],
                sample: Sample(
                    "/notes", body: #"{"read":"owner"}"#,
                    reply:
                        #"{"table":"notes","read":"owner","write":"owner","consistency":"eventual","spread":true}"#
                )),
        ])
}
