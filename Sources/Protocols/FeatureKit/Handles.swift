import Accounts
import HTTPAPI
import Cluster
import Keyspace
import HTTPServer
import Live
import Safety
import ShardRuntime
import Storage
import Wire

/// A record, as one client may use it. The record may be on any shard or node.
///
/// Each closure runs once its operation is done and safe, and not at all if that is refused.
public struct RecordHandle {
    var key: KeyHandle

    /// The same record, accessed as the admin. This skips all access checks for the client.
    public var asAdmin: RecordHandle {
        var handle = self
        handle.key.isAdmin = true
        return handle
    }

    /// Reads the value; nil if there is none.
    public func get(then: @escaping (JSON?) throws -> Void) {
        key.submit(.get) { result, _ in
            let value = JSONText.field("value", of: result.body)
            try then(result.status == .notFound ? nil : JSON(valid: (value ?? .null).bytes))
        }
    }

    /// Stores a value. If `ttlMs` is above 0, the record expires after `ttlMs` milliseconds.
    public func put(_ value: JSON, ttlMs: Int = 0, then: @escaping () throws -> Void = {}) {
        key.submit(.put, value) { operation in
            guard (0...TTL.millisecondsMax).contains(Int64(ttlMs)) else {
                throw Refusal(.badRequest, "The time to live is negative or too long")
            }
            operation.ttlMs = Int64(ttlMs)
        } then: { _, _ in
            try then()
        }
    }

    /// Deletes the record, and says whether there was one.
    public func delete(then: @escaping (Bool) throws -> Void = { _ in }) {
        key.submit(.delete) { result, _ in try then(result.status != .notFound) }
    }

    /// Sends a message to the key's subscribers, and stores nothing.
    public func publish(_ message: JSON, then: @escaping () throws -> Void = {}) {
        key.submit(.publish, message) { _, _ in try then() }
    }
}

/// A log of JSON entries, as one client may use it. The first append creates it.
public struct LogHandle {
    /// An entry, and its place in the log.
    public struct Entry {
        /// Clients resume with it. Later entries have offsets that sort higher.
        public let offset: String
        /// What was appended.
        public let value: JSON
    }

    /// Where a stream begins.
    public enum Start {
        /// With the oldest entry that the log keeps.
        case start
        /// With the next entry that is appended.
        case end
        /// After the entry with this offset, or with the oldest one if the log has dropped that. A
        /// malformed offset gives 400.
        case after(String)
    }

    let key: KeyHandle

    /// Appends an entry, and calls `then` with its offset once it is durable. `keep` sets how many
    /// entries the log retains. Without it, the table's retention and the writer's quota apply.
    public func append(
        _ value: JSON, keep: Int? = nil, then: @escaping (_ offset: String) throws -> Void
    ) {
        key.submit(.append, value) { operation in
            guard keep ?? 1 > 0 else { throw Refusal(.badRequest, "A log must keep an entry") }
            operation.appendOptions.count = keep
        } then: { result, _ in
            try then(Self.offset(in: result) ?? "")
        }
    }

    /// Appends an entry as the admin. This skips all access checks for the client.
    public func appendAsAdmin(_ value: JSON, then: @escaping (_ offset: String) throws -> Void) {
        var key = key
        key.isAdmin = true
        LogHandle(key: key).append(value, then: then)
    }

    /// Sends the client the text that `render` makes of each entry, as fast as it reads. That is the
    /// reply to a call, with `type` as its content type, or the last thing that a session gets.
    ///
    /// If it `follows`, the stream waits for new entries, also of a log that does not exist yet, and
    /// sends `heartbeat` at the pace of `--heartbeat`. Otherwise it ends after the last stored entry, and
    /// breaks off if the log drops entries that it has yet to send. It also ends when
    /// the client's token expires or is revoked, or a new rule denies it the log. The
    /// connection closes with it.
    public func stream(
        from start: Start, follows: Bool = true, as type: String = "application/x-ndjson",
        heartbeat: String = "", render: @escaping (Entry) throws -> String
    ) {
        let format = EntryFormat(follows: follows, heartbeat: Array(heartbeat.utf8)) {
            offset, value in
            Array(try render(Entry(offset: offset, value: JSON(valid: value))).utf8)
        }
        // The log's shard checks the client's rights, and says where the log ends now.
        key.submit(.get) { operation in
            operation.from = Array("end".utf8)
        } then: { result, _ in
            let end = Self.offset(in: result)
            guard end != nil || result.status == .notFound else {
                throw Refusal(.conflict, "The key holds a value that is not a log")
            }
            let from: LogStart =
                switch start {
                case .start: .start
                case .end: try end.map(Self.position) ?? .start
                case .after(let offset): try Self.position(after: offset)
                }
            key.client.handOver(toStreamOf: type) { framing, shard in
                try open(from: from, format: format, framing: framing, on: &shard)
            }
        }
    }

    private func open(
        from: LogStart, format: EntryFormat, framing: Subscriber.Format, on shard: inout Shard
    ) throws {
        let client = key.client
        guard let connection = client.connection else { return }
        let caller = try client.currentCaller(on: &shard)
        if let reason = shard.notReadyReason {
            throw Refusal(.serviceUnavailable, text: ErrorText(reason.message))
        }
        let name = Array(key.table.utf8)
        let tenant = shard.tenant(of: connection)
        guard let table = shard.store.catalog.findOrAwaitTable(named: name.bytes, for: tenant)
        else {
            throw Refusal(.serviceUnavailable, text: .tooManyTables)
        }
        let topic = Streams.RequestedTopic(
            table: table, isKey: true, key: Array(key.key.utf8), from: from)
        guard shard.store.maySubscribe(to: topic.key.bytes, isKey: true, in: table, as: caller)
        else {
            guard caller.isSignedIn else { throw Refusal(.unauthorized, text: client.tokenRefusal) }
            let reason = shard.readDeniedError(
                in: table, key: topic.key, isKey: true, caller: caller)
            throw Refusal(.forbidden, text: reason)
        }
        var options = Streams.SubscriberOptions(
            credential: client.credential, network: client.address.network)
        options.needsToken = caller.isSignedIn
        options.dialect = .formatted
        options.entryFormat = format
        guard !shard.refusesNewStreams,
            Streams.openStream(
                connection, format: framing, topics: [topic], options: options, on: &shard)
        else { throw Refusal(.serviceUnavailable, text: .noCapacityForStream) }
    }

    private static func offset(in result: WorkResult) -> String? {
        JSONText.field("offset", of: result.body).flatMap { JSON($0).string }
    }

    private static func position(after offset: String) throws -> LogStart {
        guard let parsed = offset.withBytes({ LogOffset($0) }) else {
            throw Refusal(.badRequest, "This is not the offset of an entry")
        }
        return .after(parsed)
    }
}

/// What records and logs share: a key, and whose rights apply.
struct KeyHandle {
    let client: Client
    let table: String
    let key: String
    var isAdmin = false

    /// `then` gets a success, or the 404 of a get or a delete.
    func submit(
        _ kind: TableWork.Kind, _ value: JSON? = nil,
        prepare: @escaping (inout KeyOperation) throws -> Void = { _ in },
        then: @escaping (WorkResult, inout Shard) throws -> Void
    ) {
        client.submit { caller, shard in
            let bytes = value?.value.bytes ?? []
            try validate(bytes, bytesMax: shard.store.limits.valueBytesMax)
            guard kind == .get || isAdmin || caller.isSignedIn else {
                throw Refusal(.unauthorized, text: client.tokenRefusal)
            }
            var operation = KeyOperation(
                kind, as: isAdmin ? .admin : caller, table: Array(table.utf8),
                key: Array(key.utf8), value: bytes)
            try prepare(&operation)
            return operation
        } then: { result, shard in
            if result.status.rawValue < 300 || (result.status == .notFound && value == nil) {
                return try then(result, &shard)
            }
            let lacksToken = result.status == .unauthorized && !client.credential.hasSignedIn
            throw Refusal(
                result.status, text: lacksToken ? client.tokenRefusal : result.error ?? .tooBusy)
        }
    }

    private func validate(_ value: [UInt8], bytesMax: Int) throws(Refusal) {
        guard table.withBytes(TableName.validate) == .valid else {
            throw Refusal(.badRequest, text: .badTable)
        }
        guard (1...Key.bytesMax).contains(key.utf8.count) else {
            throw Refusal(.badRequest, "A key must be 1 to 1024 bytes")
        }
        guard value.count <= bytesMax else {
            throw Refusal(.contentTooLarge, text: .valueTooLong(value.count, max: bytesMax))
        }
        guard value.isEmpty || JSONValidator.validate(value.bytes) == .valid else {
            throw Refusal(.badRequest, "The value is nested too deeply")
        }
    }
}
