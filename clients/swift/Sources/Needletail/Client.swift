import Foundation

#if canImport(FoundationNetworking)
import FoundationNetworking
#endif

/// Reads, writes and watches the records and logs of a node.
public struct Client: Sendable {
    let node: URL
    let token: @Sendable () async throws -> String?
    let isTokenRenewable: Bool
    /// After this long without a heartbeat, a stream connects again. A node sends one every 15 seconds.
    public var silence: TimeInterval = 45
    /// For how long a failed `append` is sent again. More than 240 seconds count as 240.
    public var retryFor: TimeInterval = 60

    /// `token` is a token or an API key.
    public init(_ node: URL, token: String? = nil) {
        self.node = node
        self.token = { token }
        isTokenRenewable = false
    }

    /// Calls `token` for each request and connection, and when a stream's token is about to expire.
    public init(_ node: URL, token: @escaping @Sendable () async throws -> String) {
        self.node = node
        self.token = token
        isTokenRenewable = true
    }

    /// The record, or nil if there is none.
    public func get<Value: Decodable>(
        _ table: String, _ key: String, as type: Value.Type = Value.self
    ) async throws -> Record<Value>? {
        try await find(path(table, "key", key))
    }

    /// Writes a record. With `ifVersion`, it throws a `Refusal` of status 412 if the record has another version.
    /// Version 0 writes only if there is no record.
    @discardableResult
    public func put<Value: Codable>(
        _ table: String, _ key: String, _ value: Value, ttl: String? = nil, ifVersion: Int? = nil
    ) async throws -> Record<Value> {
        var request = try await request("PUT", path(table, "key", key, ["ttl": ttl]), value)
        request.require(version: ifVersion)
        return try await decodedReply(to: request)
    }

    public func delete(_ table: String, _ key: String) async throws {
        _ = try await send(request("DELETE", path(table, "key", key)))
    }

    /// Appends an entry, and returns its offset. It makes the log if there is none.
    /// `keep` and `keepFor` (such as "7d") limit the entries that the log keeps.
    ///
    /// With an `id`, the entry replaces the older one with that id, and is unread. With `quiet`, it takes the older
    /// one's state instead. Both need an inbox: a log whose `keep`, or whose table's, is at most 1,000.
    ///
    /// With `hooks: false`, subscribers get the entry, but no webhook or push ever sends it. `state` is its first
    /// state in an inbox. `time` imports an old entry, and must be later than every entry that the log has had.
    ///
    /// With `ifVersion`, it throws a `Refusal` of status 412 unless the log still has that `version` of a page.
    /// Version 0 appends only if there is no log.
    ///
    /// It retries, and the entry is stored once. If it gives up, the entry may have been stored.
    /// With your own `idempotencyKey`, you can safely repeat the call within five minutes.
    @discardableResult
    public func append(
        _ table: String, _ key: String, _ value: some Encodable, id: String? = nil,
        quiet: Bool = false, hooks: Bool = true, state: EntryState? = nil, time: Date? = nil,
        keep: Int? = nil, keepFor: String? = nil, ifVersion: Int? = nil,
        idempotencyKey: String? = nil
    ) async throws -> String {
        guard ifVersion != unknownVersion else {
            throw Refusal(status: 400, message: "The page had no ETag, so its version is unknown")
        }
        let options = AppendOptions(
            id: id, quiet: quiet, hooks: hooks, state: state, time: time, keep: keep,
            keepFor: keepFor)
        let append = AppendRequest(
            path: path(table, "append", key, try options.query()), idempotencyKey: idempotencyKey,
            ifVersion: ifVersion)
        let body = try AppendRequest.encode(["value": value])
        var retries = Retries(seconds: retryFor)
        while true {
            do {
                let reply: Appended = try await attempt(append, body: body, retries: retries)
                return reply.offset
            } catch {
                try await retries.pause(after: error)
            }
        }
    }

    /// A log's newest entries, 20 by default. For the next page, pass the last entry's offset as `before`.
    /// With `id`, the page has only the entry of an inbox that has this id, or none.
    /// A missing log gives an empty page.
    public func entries<Value: Decodable>(
        _ table: String, _ key: String, before: String? = nil, limit: Int? = nil, id: String? = nil,
        as type: Value.Type = Value.self
    ) async throws -> Page<Value> {
        let query = ["before": before, "limit": limit.map(String.init), "id": id]
        do {
            let reply = try await send(request("GET", path(table, "entries", key, query)))
            var page = try JSONDecoder().decode(Page<Value>.self, from: reply.body)
            page.version = reply.version ?? unknownVersion
            return page
        } catch let refusal as Refusal where refusal.status == 404 {
            return Page(entries: [], hasMore: false, unread: 0, version: 0)
        }
    }

    /// Sets the state of up to 1,000 entries of an inbox, and returns its unread count.
    /// Entries that are gone are ignored.
    @discardableResult
    public func mark(
        _ table: String, _ key: String, offsets: some Sequence<String>, state: EntryState = .read
    ) async throws -> Int {
        try await mark(table, key, Mark(offsets: Array(offsets), state: state.rawValue))
    }

    /// Marks the unread entries of an inbox up to this offset as read, and returns its unread count.
    @discardableResult
    public func mark(_ table: String, _ key: String, upTo offset: String) async throws -> Int {
        try await mark(table, key, Mark(upTo: offset, state: EntryState.read.rawValue))
    }

    /// Deletes one entry of a log. Returns false if there is no such entry.
    @discardableResult
    public func deleteEntry(_ table: String, _ key: String, offset: String) async throws -> Bool {
        try await deleteIfPresent(path(table, "entries", key, ["offset": offset]))
    }

    /// Deletes the entry with this id from an inbox. Returns false if there is no such entry.
    @discardableResult
    public func withdraw(_ table: String, _ key: String, id: String) async throws -> Bool {
        try await deleteIfPresent(path(table, "entries", key, ["id": id]))
    }

    /// Sends a message that is not stored to the subscribers of a key.
    public func publish(_ table: String, _ key: String, _ value: some Encodable) async throws {
        _ = try await send(request("POST", path(table, "publish", key), value))
    }

    // MARK: Requests

    func path(_ table: String, _ route: String, _ key: String?, _ query: [String: String?] = [:])
        -> String
    {
        let pairs = query.compactMap { name, value in value.map { "\(name)=\(escaped($0))" } }
        let segments = [table, route, key].compactMap { $0.map(escaped) }
        let path = "/" + segments.joined(separator: "/")
        return pairs.isEmpty ? path : path + "?" + pairs.joined(separator: "&")
    }

    func escaped(_ text: String) -> String {
        let plain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~"
        return text.addingPercentEncoding(withAllowedCharacters: CharacterSet(charactersIn: plain))
            ?? text
    }

    func request(_ method: String, _ path: String) async throws -> URLRequest {
        let base = node.absoluteString
        guard let url = URL(string: (base.hasSuffix("/") ? String(base.dropLast()) : base) + path)
        else { throw URLError(.badURL) }
        var request = URLRequest(url: url, cachePolicy: .reloadIgnoringLocalCacheData)
        request.httpMethod = method
        if let key = try await token() {
            let isAPIKey = key.hasPrefix("ntl_")
            request.setValue(
                isAPIKey ? key : "Bearer \(key)",
                forHTTPHeaderField: isAPIKey ? "X-API-Key" : "Authorization")
        }
        return request
    }

    private func request(_ method: String, _ path: String, _ value: some Encodable) async throws
        -> URLRequest
    {
        try await request(method, path, body: JSONEncoder().encode(["value": value]))
    }

    private func request(_ method: String, _ path: String, body: Data) async throws -> URLRequest {
        var request = try await request(method, path)
        request.setValue("application/json", forHTTPHeaderField: "Content-Type")
        request.httpBody = body
        return request
    }

    private func mark(_ table: String, _ key: String, _ mark: Mark) async throws -> Int {
        let body = try JSONEncoder().encode(mark)
        do {
            let request = try await request("POST", path(table, "mark", key), body: body)
            let reply: Marked = try await decodedReply(to: request)
            return reply.unread
        } catch let refusal as Refusal where refusal.status == 404 {
            // The log is gone, and so are these entries.
            return 0
        }
    }

    /// Sends an append once.
    func attempt<Reply: Decodable>(_ append: AppendRequest, body: Data, retries: Retries)
        async throws -> Reply
    {
        // A retry gets a new connection, so that a load balancer can choose another node.
        let fresh = retries.failures > 0 ? URLSession(configuration: .ephemeral) : nil
        defer { fresh?.finishTasksAndInvalidate() }
        var request = try await request("POST", append.path, body: body)
        request.setValue(append.idempotencyKey, forHTTPHeaderField: "Idempotency-Key")
        request.require(version: append.ifVersion)
        request.timeoutInterval = retries.timeout
        let reply = try await send(request, in: fresh ?? .shared)
        return try JSONDecoder().decode(Reply.self, from: reply.body)
    }

    private func send(_ request: URLRequest, in session: URLSession = .shared) async throws
        -> RawReply
    {
        let (body, response) = try await session.data(for: request)
        let head = response as? HTTPURLResponse
        let status = head?.statusCode ?? 0
        guard (200..<300).contains(status) else {
            var refusal = Refusal(status: status, body: body)
            refusal.retryAfter = head?.value(forHTTPHeaderField: "Retry-After").flatMap { UInt($0) }
            throw refusal
        }
        return RawReply(body: body, entityTag: head?.value(forHTTPHeaderField: "ETag"))
    }

    private func decodedReply<Body: Decodable>(to request: URLRequest) async throws -> Body {
        try JSONDecoder().decode(Body.self, from: await send(request).body)
    }

    private func deleteIfPresent(_ path: String) async throws -> Bool {
        do {
            _ = try await send(request("DELETE", path))
            return true
        } catch let refusal as Refusal where refusal.status == 404 {
            return false
        }
    }

    func find<Body: Decodable>(_ path: String) async throws -> Body? {
        do {
            return try await decodedReply(to: request("GET", path)) as Body
        } catch let refusal as Refusal where refusal.status == 404 {
            return nil
        }
    }
}

/// The version of a page that came without an ETag, as through a proxy that removes it.
private let unknownVersion = -1

private struct RawReply {
    var body: Data
    var entityTag: String?

    /// An entity tag begins with the version.
    var version: Int? {
        entityTag.flatMap { Int($0.drop { !$0.isNumber }.prefix(while: \.isNumber)) }
    }
}

extension URLRequest {
    /// Makes a write conditional. Version 0 stands for a key that does not exist.
    fileprivate mutating func require(version: Int?) {
        guard let version else { return }
        if version == 0 {
            setValue("*", forHTTPHeaderField: "If-None-Match")
        } else {
            setValue("\"\(version)\"", forHTTPHeaderField: "If-Match")
        }
    }
}

/// The parameters that `append` and `appendMany` share.
struct AppendOptions {
    var id: String?
    var quiet: Bool
    var hooks: Bool
    var state: EntryState?
    var time: Date?
    var keep: Int?
    var keepFor: String?

    func query() throws -> [String: String?] {
        [
            "id": id, "quiet": quiet ? "true" : nil, "hooks": hooks ? nil : "false",
            "state": state?.rawValue, "time": try time.map(Self.milliseconds),
            "keep": keep.map(String.init), "keep_for": keepFor,
        ]
    }

    /// It rounds, because a `Date` holds most milliseconds only approximately.
    private static func milliseconds(of time: Date) throws -> String {
        guard let count = Int64(exactly: (time.timeIntervalSince1970 * 1000).rounded()) else {
            throw Refusal(status: 400, message: "time is not a valid date")
        }
        return String(count)
    }
}

/// What all attempts of an append have in common.
struct AppendRequest {
    let path: String
    let idempotencyKey: String
    let ifVersion: Int?

    init(path: String, idempotencyKey: String?, ifVersion: Int? = nil) {
        self.path = path
        self.ifVersion = ifVersion
        self.idempotencyKey = idempotencyKey ?? String(UInt64.random(in: 0 ... .max), radix: 16)
    }

    /// A repeated call must send the same bytes, or the node takes it for another value.
    static func encode(_ body: some Encodable) throws -> Data {
        let encoder = JSONEncoder()
        encoder.outputFormatting = .sortedKeys
        return try encoder.encode(body)
    }
}

private struct Appended: Decodable {
    var offset: String
}

private struct Mark: Encodable {
    var offsets: [String]?
    var upTo: String?
    var state: String

    enum CodingKeys: String, CodingKey {
        case offsets, state
        case upTo = "up_to"
    }
}

private struct Marked: Decodable {
    var unread: Int
}

extension Date {
    init(millisecondsSince1970 milliseconds: Int64) {
        self.init(timeIntervalSince1970: Double(milliseconds) / 1000)
    }
}

/// The state of an entry in an inbox.
public enum EntryState: String, Decodable, Sendable {
    case unread, read, archived
}

/// Some entries of a log, newest first.
public struct Page<Value: Decodable>: Decodable {
    public struct Entry: Decodable {
        public var offset: String
        public var id: String?
        /// nil unless the log is an inbox.
        public var state: EntryState?
        public var value: Value
        private var timeMs: Int64?

        /// When it was appended, or the `time` of its append. nil unless the log is an inbox.
        public var time: Date? { timeMs.map(Date.init(millisecondsSince1970:)) }

        enum CodingKeys: String, CodingKey {
            case offset, id, state, value
            case timeMs = "time"
        }
    }

    public var entries: [Entry]
    /// Whether the log has older entries. A page of large entries is short, so its length does not tell.
    public var hasMore: Bool
    /// The unread entries of the whole log. nil unless the log is an inbox.
    public var unread: Int?
    /// The log's version, for an append's `ifVersion`. It is 0 if there is no log.
    public var version: Int = unknownVersion

    enum CodingKeys: String, CodingKey {
        case entries, unread
        case hasMore = "more"
    }
}

extension Page: Sendable where Value: Sendable {}
extension Page.Entry: Sendable where Value: Sendable {}

public struct Record<Value: Decodable>: Decodable {
    public var value: Value
    public var version: Int
    /// Milliseconds since 1970.
    public var timestamp: Int64
    public var owner: String?
    public var expiresAt: Int64?

    enum CodingKeys: String, CodingKey {
        case value, version, timestamp, owner
        case expiresAt = "expires_at"
    }
}

extension Record: Sendable where Value: Sendable {}

/// The node's reply to a request that it did not execute.
public struct Refusal: LocalizedError, Sendable {
    public var status: Int
    public var message: String
    public var errorDescription: String? { message }
    /// The seconds of `Retry-After`.
    var retryAfter: UInt?

    init(status: Int, message: String) {
        self.status = status
        self.message = message
    }

    init(status: Int, body: Data) {
        struct ErrorBody: Decodable { var error: String }
        self.status = status
        let decoded = try? JSONDecoder().decode(ErrorBody.self, from: body)
        message = decoded?.error ?? "HTTP status \(status)"
    }
}
