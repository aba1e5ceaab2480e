import Accounts
@_spi(Runtime) import FeatureKit
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Wire

extension Call {
    /// Who has sent the request. Work that takes this along ends when the credential is revoked.
    var author: Caller { credential.caller(atMs: .min) }

    /// Replies with JSON that no cache may store.
    func replyUncached(_ status: HTTPStatus = .ok, json: [UInt8]) {
        addHeader("Cache-Control", "no-store")
        reply(status, body: json, as: "application/json")
    }
}

extension Refusal {
    /// For a route that is served while the node loads, because another refusal comes first.
    static var loading: Refusal { Refusal(.serviceUnavailable, ErrorText.loading.string) }
}

extension Result where Failure == GatherFailure {
    /// What all shards and nodes have answered. Throws 503 if one has not.
    func getOrRefuse() throws -> Success {
        try mapError { RequestRefusal(status: .serviceUnavailable, message: ErrorText($0.message)) }
            .get()
    }
}

extension Request {
    /// Throws unless the body is sent as JSON and is short enough.
    func jsonBody(bytesMax: Int) throws -> [UInt8] {
        if let type = value(of: .contentType), !Request.isJSON(type) {
            throw RequestRefusal(status: .unsupportedMediaType, message: .notSentAsJSON)
        }
        guard bodySpan.count <= bytesMax else {
            throw Refusal(.contentTooLarge, "The request body is too large")
        }
        return Array(bodySpan)
    }

    /// The rest of the path as it was sent. Names and identifiers need no escapes, and may have none.
    func path(after prefix: String) -> [UInt8] {
        Array(path.extracting(droppingFirst: prefix.utf8.count))
    }
}
