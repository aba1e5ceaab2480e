import Glibc
import HTTPAPI
import Keyspace
import Machine
import Options
import Replication
import Safety
import Storage
import Wire

/// The requests that an import sends to its node. Each of them may be repeated.
final class ImportNode {
    /// The node's answer to a request or to one entry, if that is not a success.
    struct Refusal: Error, CustomStringConvertible {
        /// 0: there was no answer.
        let status: Int
        let reason: String

        /// A repeat may succeed without anybody's help.
        var isTemporary: Bool {
            [0, 401, 408, 429, 502, 503, 504].contains(status) && !isOthersKey
        }
        /// One such key makes the node refuse its whole batch.
        var isOthersKey: Bool { status == 401 && reason.hasPrefix("Another user owns") }
        var isTooLarge: Bool { status == 413 }
        var isOutOfSpace: Bool { status == 507 }
        /// The inbox has had an entry of this time, or a later one.
        var isTooOld: Bool { status == 409 && reason.hasPrefix("time must be later than") }

        var description: String { status == 0 ? reason : "the node answered \(status): \(reason)" }
    }

    /// Far longer than a batch takes.
    private static let silenceMsMax = 30_000
    private static let replyPieceBytes = 16 << 10

    private let client: NodeClient
    private let request: ImportRequest
    private var token: String?
    /// Until the node has taken a batch, 401 means a wrong key, and a new token would not help.
    private var wasAuthorized = false

    init(_ request: ImportRequest) {
        client = NodeClient(request.node, silenceMsMax: Self.silenceMsMax)
        self.request = request
    }

    /// Throws if the table can't hold inboxes, because the node would then refuse each id and state.
    func fetchTableLimits() throws -> InboxLimits {
        let table = request.table
        let rules: JSONText
        do {
            rules = try send("GET", "/\(table)")
        } catch let refusal as Refusal where refusal.status == 404 {
            rules = .emptyObject
        }
        let isStrong = rules["consistency"] == JSONText(value: "strong")
        guard DumpNames.database(of: Array(table.utf8)) == nil || isStrong else {
            throw LoadFailure(
                "\(table) is one of Redis' databases, which hold no inboxes: give a table of your "
                    + "own, such as inbox. Nothing was imported")
        }
        guard let keep = rules.integer("keep"), keep <= LogRetention.inboxEntriesMax else {
            let url = (request.node.isSecure ? "https://" : "http://") + "\(request.node.address)"
            throw LoadFailure(
                "the table \(table) needs a keep of at most \(LogRetention.inboxEntriesMax) to hold inboxes, "
                    + "so nothing was imported. Set it, and import again: curl -X PUT --json "
                    + "'{\"keep\":100}' -H \"Authorization: Bearer $(needletail token --admin)\" "
                    + "\(url)/\(table)")
        }
        let keepFor = rules.string(forField: "keep_for") ?? []
        return InboxLimits(keep: keep, oldestTimeMs: Self.timeMs(ago: TTL.parse(keepFor.bytes)))
    }

    /// Sends a batch, and returns the refusals by their positions in it.
    func append(_ entries: [JSONText]) throws -> [Int: Refusal] {
        let body = JSONText(["entries": entries]).bytes
        let reply: JSONText
        do {
            reply = try send("POST", "/\(request.table)/append", body: body)
        } catch let refusal as Refusal
            where refusal.status == 401 && !refusal.isOthersKey && !wasAuthorized
        {
            throw LoadFailure("\(refusal)")
        }
        wasAuthorized = true
        guard let errors = reply["errors"] else { throw Self.unexpected(reply) }
        var refusals: [Int: Refusal] = [:]
        for (name, error) in errors.fields {
            guard let position = Int(String(decoding: name.text, as: UTF8.self)),
                let status = error.integer("status")
            else { throw Self.unexpected(reply) }
            refusals[position] = makeRefusal(status: status, body: error)
        }
        return refusals
    }

    func fetchContents(of key: [UInt8]) throws -> InboxContents {
        let path = path(to: "entries", of: key) + "?limit=\(LogRetention.inboxEntriesMax)"
        var entries: [InboxContents.Entry] = []
        var before = ""
        while true {
            let page = try sendForInbox(path + before).indexed
            guard let elements = page["entries"]?.elements else { throw Self.unexpected(page) }
            for element in elements.lazy.map(\.indexed) {
                guard let time = element.integer("time"), let value = element["value"] else {
                    throw Self.unexpected(element)
                }
                let identity = EntryIdentity(id: element.string(forField: "id"), value: value)
                entries.append(InboxContents.Entry(identity: identity, timeMs: Int64(time)))
            }
            guard page["more"] == JSONText(value: true),
                let offset = elements.last?.string(forField: "offset")
            else { return InboxContents(entries: entries) }
            before = "&before=" + String(decoding: offset, as: UTF8.self)
        }
    }

    /// The stricter of an inbox's own limits and its table's.
    func fetchLimits(of key: [UInt8], tableLimits: InboxLimits) throws -> InboxLimits {
        let record = try sendForInbox(path(to: "key", of: key))
        guard let log = record["value"] else { throw Self.unexpected(record) }
        let oldestTimeMs = Self.timeMs(ago: log.integer("keep_for_ms").map { Int64($0) })
        return InboxLimits(
            keep: min(tableLimits.keep, log.integer("keep") ?? .max),
            oldestTimeMs: max(tableLimits.oldestTimeMs, oldestTimeMs))
    }

    private func path(to operation: String, of key: [UInt8]) -> String {
        let encoded = key.flatMap { $0.isAlphanumeric(or: "-_") ? [$0] : $0.percentEncoded }
        return "/\(request.table)/\(operation)/" + String(decoding: encoded, as: UTF8.self)
    }

    /// The inbox was there a moment ago. If it has been deleted since, it takes the entry now.
    private func sendForInbox(_ path: String) throws -> JSONText {
        do {
            return try send("GET", path)
        } catch let refusal as Refusal where refusal.status == 404 {
            throw Refusal(status: 0, reason: "\(path) is gone")
        }
    }

    /// Throws a `Refusal` unless the node answers 200.
    private func send(_ method: String, _ path: String, body: [UInt8] = []) throws -> JSONText {
        var text: [UInt8] = []
        let status: Int
        let length: Int?
        do {
            if token == nil { token = try makeToken() }
            let reply = try client.request(
                method, path, token: token, type: "application/json", bytes: body.count
            ) { _ in body }
            status = reply.status
            let field = reply.body.head.first { $0.lowercased().hasPrefix("content-length:") }
            length = field.flatMap { Int(String($0.filter(\.isNumber))) }
            while case let piece = try reply.body.read(Self.replyPieceBytes), !piece.isEmpty {
                text += piece
            }
        } catch let failure as NodeClient.Failure {
            throw Refusal(status: 0, reason: "\(failure)")
        }
        guard status == 200 else {
            throw makeRefusal(status: status, body: JSONText(unchecked: text))
        }
        guard length == nil || length == text.count
        else { throw Refusal(status: 0, reason: "the node's reply has ended too early") }
        return JSONText(unchecked: text)
    }

    private func makeRefusal(status: Int, body: JSONText) -> Refusal {
        // The token may have expired, so the repeat gets a new one.
        if status == 401 { token = nil }
        let reason = body.string(forField: "error") ?? Array(body.bytes.prefix(300))
        return Refusal(status: status, reason: String(decoding: reason, as: UTF8.self))
    }

    private func makeToken() throws -> String {
        do throws(SystemError) {
            return String(decoding: try TokenCommand.makeSignedToken(request.token), as: UTF8.self)
        } catch {
            guard let password = request.password else {
                throw LoadFailure("import: \(error), or its ADMIN_PASSWORD")
            }
            return try client.logInAsAdmin(password)
        }
    }

    /// 0 if there is no such age.
    private static func timeMs(ago ageMs: Int64?) -> Int64 {
        ageMs.map { Int64(Clock.wallMs()) - $0 } ?? 0
    }

    private static func unexpected(_ reply: JSONText) -> LoadFailure {
        LoadFailure("the node has sent an unexpected reply: \(reply.description.prefix(300))")
    }
}

extension JSONText {
    fileprivate func integer(_ field: String) -> Int? {
        self[field].flatMap { Int($0.description) }
    }
}
