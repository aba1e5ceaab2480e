public import Safety
public import Wire

/// The node's own paths of the HTTP API, with the methods and parameters that each accepts.
///
/// Routing, `Allow`, the refusal of unknown parameters, the tests of access and the API reference
/// read this table. A feature declares its routes itself.
public enum Route: UInt8, CaseIterable, Sendable {
    case record, keys, records, count, table, subscribeKey, subscribeTable, subscribers
    case subscribe, publish, append, batchAppend, entries, mark
    case privateRecord, privateKeys, privateStream, privateStreams
    case home, health, ready, join

    /// Who may use an operation.
    public enum Access: Sendable {
        case anyone
        /// Any client that the table's `read` rule allows.
        case reader
        /// Any principal that may write, given the table's rule and the record's owner.
        case writer
        /// A user who logged in here, acting on their own account.
        case person
        /// Any valid token or API key.
        case signedIn
        /// A backend, or the admin.
        case backend
        case admin
    }

    /// What a request's body has to be.
    public enum Body: Sendable {
        case none
        /// `{"value":V}`
        case value
        /// A JSON merge patch (RFC 7396).
        case patch
        /// `["key",…]`
        case names
        /// `{"key":V,…}`
        case values
        /// `{"keys":["key",…],"value":V}`
        case batch
        /// `{"offsets":[O,…],"state":"read"}`
        case mark
        /// `{"read":"public",…}`
        case settings
        /// Anything.
        case bytes
        /// `{"sealed":"…"}`
        case sealed
    }

    /// What one method does at a path.
    public struct Operation: Sendable {
        public let summary: StaticString
        public let parameters: QueryParameters
        public let body: Body
        public let access: Access

        @inlinable @inline(__always)
        init(
            summary: StaticString, parameters: QueryParameters = [], body: Body = .none,
            access: Access = .anyone
        ) {
            self.summary = summary
            self.parameters = parameters
            self.body = body
            self.access = access
        }
    }

    /// A path and its operations, one for each method that it takes. HEAD goes with GET.
    public struct Row: Sendable {
        public let path: StaticString
        public let get: Operation?
        public let put: Operation?
        public let post: Operation?
        public let patch: Operation?
        public let delete: Operation?

        @inlinable @inline(__always)
        init(
            path: StaticString, get: Operation? = nil, put: Operation? = nil,
            post: Operation? = nil, patch: Operation? = nil, delete: Operation? = nil
        ) {
            self.path = path
            self.get = get
            self.put = put
            self.post = post
            self.patch = patch
            self.delete = delete
        }

        @inlinable @inline(__always)
        public func operation(_ method: HTTPMethod) -> Operation? {
            switch method {
            case .get, .head: get
            case .put: put
            case .post: post
            case .patch: patch
            case .delete: delete
            default: nil
            }
        }
    }

    @inlinable static var stream: QueryParameters {
        [
            .initial, .lastEventID, .accessToken, .from, .states, .raw, .event, .hold, .linger,
            .datastar,
        ]
    }

    @inlinable @inline(__always)
    public var row: Row {
        switch self {
        case .record:
            Row(
                path: "/{table}/key/{key}",
                get: Operation(
                    summary: "Read a record", parameters: [.from, .after], access: .reader),
                put: Operation(
                    summary: "Write a record", parameters: .ttl, body: .value, access: .writer),
                patch: Operation(
                    summary: "Change fields of a record", parameters: .ttl, body: .patch,
                    access: .writer), delete: Operation(summary: "Delete a record", access: .writer)
            )
        case .append:
            Row(
                path: "/{table}/append/{key}",
                post: Operation(
                    summary: "Append an entry to a log",
                    parameters: [.ttl, .retention, .id, .quiet, .state, .hooks, .time],
                    body: .value, access: .writer))
        case .batchAppend:
            Row(
                path: "/{table}/append",
                post: Operation(
                    summary: "Append entries to many logs",
                    parameters: [.ttl, .retention, .id, .quiet, .state, .hooks, .time],
                    body: .batch, access: .writer))
        case .entries:
            Row(
                path: "/{table}/entries/{key}",
                get: Operation(
                    summary: "Read a page of a log's entries",
                    parameters: [.before, .limit, .id, .state],
                    access: .reader),
                delete: Operation(
                    summary: "Delete an entry of a log", parameters: [.offset, .id], access: .writer
                ))
        case .mark:
            Row(
                path: "/{table}/mark/{key}",
                post: Operation(
                    summary: "Mark entries of an inbox as read, unread or archived", body: .mark,
                    access: .writer))
        case .keys:
            Row(
                path: "/{table}/keys",
                get: Operation(
                    summary: "List a table's keys", parameters: [.prefix, .limit, .cursor],
                    access: .reader),
                post: Operation(summary: "Read many records", body: .names, access: .reader),
                delete: Operation(
                    summary: "Delete the records with a prefix", parameters: .prefix,
                    access: .writer))
        case .records:
            Row(
                path: "/{table}/store",
                get: Operation(
                    summary: "List a table's records", parameters: [.prefix, .limit, .cursor],
                    access: .reader),
                post: Operation(
                    summary: "Write many records", parameters: .ttl, body: .values, access: .writer)
            )
        case .count:
            Row(
                path: "/{table}/count",
                get: Operation(
                    summary: "Count a table's records", parameters: .prefix, access: .reader))
        case .table:
            Row(
                path: "/{table}",
                get: Operation(summary: "Read a table's settings"),
                put: Operation(
                    summary: "Change a table's settings", body: .settings, access: .admin))
        case .subscribeKey:
            Row(
                path: "/{table}/subscribe/{key}",
                get: Operation(
                    summary: "Receive every change of a record", parameters: Self.stream,
                    access: .reader))
        case .subscribeTable:
            Row(
                path: "/{table}/subscribe",
                get: Operation(
                    summary: "Receive every change in a table, or of some of its keys",
                    parameters: Self.stream.union([.key, .prefix]), access: .reader))
        case .subscribers:
            Row(
                path: "/{table}/subscribers/{key}",
                get: Operation(summary: "Count a record's subscribers", access: .reader))
        case .subscribe:
            Row(
                path: "/subscribe",
                get: Operation(
                    summary: "Receive changes of many topics on one connection",
                    parameters: Self.stream.union(.topic), access: .reader))
        case .publish:
            Row(
                path: "/{table}/publish/{key}",
                post: Operation(
                    summary: "Send a message that is not stored", body: .value, access: .writer))
        case .privateRecord:
            Row(
                path: "/v1/kv/{key}",
                get: Operation(
                    summary: "Read bytes from your private space", parameters: .local,
                    access: .person),
                put: Operation(
                    summary: "Store bytes in your private space", parameters: .ttl, body: .bytes,
                    access: .person),
                delete: Operation(summary: "Delete from your private space", access: .person))
        case .privateKeys:
            Row(
                path: "/v1/kv",
                get: Operation(
                    summary: "List the keys of your private space",
                    parameters: [.prefix, .limit, .cursor],
                    access: .person))
        case .privateStream:
            Row(
                path: "/v1/subscribe/{key}",
                get: Operation(
                    summary: "Receive every change of a key in your private space",
                    parameters: Self.stream, access: .person))
        case .privateStreams:
            Row(
                path: "/v1/subscribe",
                get: Operation(
                    summary: "Receive every change in your private space, or of some of its keys",
                    parameters: Self.stream.union([.key, .prefix]), access: .person))
        case .home:
            Row(
                path: "/",
                post: Operation(
                    summary: "Write many records of the table default", parameters: .ttl,
                    body: .values, access: .writer))
        case .health:
            // Probes accept any query: a refused probe would take a healthy node out of service.
            Row(
                path: "/health",
                get: Operation(summary: "Liveness check", parameters: .any))
        case .ready:
            Row(
                path: "/ready",
                get: Operation(summary: "Readiness check", parameters: .any))
        case .join:
            Row(
                path: "/cluster/join",
                post: Operation(summary: "Join this node's cluster", body: .sealed))
        }
    }

    /// Matches the most frequently requested fixed paths, which are compared first.
    @inlinable @inline(__always)
    public static func matchFrequentPath(_ path: RawSpan) -> Route? {
        if path.equals("/health") { return .health }
        if path.equals("/ready") { return .ready }
        return nil
    }

    public static func matchFixedPath(_ path: RawSpan) -> Route? {
        allCases.first { path.equals($0.row.path) }
    }
}
