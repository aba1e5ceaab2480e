import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Wire

extension RequestRefusal {
    static var tooBusy: Self { .unavailable(.tooBusy) }
    static var outOfClientMemory: Self { .unavailable(ErrorText(Outcome.outOfClientMemory)) }
    static var noSuchTable: Self { Self(status: .notFound, message: .noSuchTable) }
    static var tooManyTables: Self { Self(status: .insufficientStorage, message: .tooManyTables) }

    static func unavailable(_ message: ErrorText) -> Self {
        Self(status: .serviceUnavailable, message: message)
    }

    @inline(always)
    static func checkValue(count: Int, max: Int) throws(RequestRefusal) {
        guard count > max else { return }
        throw Self(status: .contentTooLarge, message: .valueTooLong(count, max: max))
    }
}

/// What several routes ask of a request. None of it needs a record.
extension Request {
    @inline(always)
    func requireConsistency() throws(RequestRefusal) -> TableConsistency {
        guard let consistency else { throw .badRequest(.badConsistency) }
        return consistency
    }

    @inline(always)
    func requireJSON(orPatch: Bool = false) throws(RequestRefusal) {
        if let type = value(of: .contentType), !Request.isJSON(type, orPatch: orPatch) {
            throw RequestRefusal(status: .unsupportedMediaType, message: .notSentAsJSON)
        }
    }

    /// 0 if the query has no `ttl`.
    @inline(always)
    func ttlMs() throws(RequestRefusal) -> Int64 {
        switch TTL.find(in: queryItems, span) {
        case .absent: return 0
        case .duration(let milliseconds): return milliseconds
        case .malformed: throw .badRequest(.badTTL)
        }
    }

    /// Whether it asks for Server-Sent Events.
    func asksForStream(scratch: ByteWriter) -> Bool {
        guard method == .get, webSocketHandshake == .none else { return false }
        if path.equals("/subscribe") { return true }
        let kind = TablePath.parse(path, scratch: scratch).kind
        return kind == .subscribe || kind == .privateStream
    }
}
