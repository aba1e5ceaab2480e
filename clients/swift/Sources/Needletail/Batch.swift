import Foundation

/// The outcome of `appendMany`. Each key is in one of the two dictionaries.
public struct BatchResult: Sendable {
    public var offsets: [String: String] = [:]
    /// The logs that refused the entry. After status 503, the log may have it.
    public var errors: [String: Refusal] = [:]
}

extension Client {
    /// A node takes ten times as many, but a busy cluster would not store those within one attempt.
    private static let batchKeysMax = 1000
    /// A node refuses a batch whose keys times the value's size is more.
    private static let batchBytesMax = 16 << 20

    /// Appends one entry to each of any number of logs. It retries as `append` does.
    ///
    /// Look at `errors` in the result: it names the logs that refused the entry, or did not confirm it in time.
    /// If a whole request fails, it throws, and some logs may have the entry.
    /// Swift takes keys that differ only in their Unicode normalization for one key, but the node does not.
    /// With your own `idempotencyKey`, you can safely repeat the call within five minutes.
    public func appendMany(
        _ table: String, _ keys: some Sequence<String>, _ value: some Encodable, id: String? = nil,
        quiet: Bool = false, hooks: Bool = true, state: EntryState? = nil, time: Date? = nil,
        keep: Int? = nil, keepFor: String? = nil, idempotencyKey: String? = nil
    ) async throws -> BatchResult {
        let options = AppendOptions(
            id: id, quiet: quiet, hooks: hooks, state: state, time: time, keep: keep,
            keepFor: keepFor)
        let path = path(table, "append", nil, try options.query())
        // Each log remembers the idempotency key by itself, so all requests share one.
        let append = AppendRequest(path: path, idempotencyKey: idempotencyKey)
        let valueBytes = try AppendRequest.encode(value).count
        var keysMax = max(1, min(Self.batchKeysMax, Self.batchBytesMax / valueBytes))
        var unsent = Set(keys).sorted()[...]
        var result = BatchResult()
        while !unsent.isEmpty {
            let keys = Array(unsent.prefix(keysMax))
            do {
                try await send(append, body: BatchBody(keys: keys, value: value), into: &result)
                unsent.removeFirst(keys.count)
            } catch let refusal as Refusal where refusal.status == 413 && keys.count > 1 {
                // The node's --max-value, or the burst of its --rate, allows fewer keys.
                keysMax = keys.count / 2
            }
        }
        return result
    }

    /// Sends one request, and repeats the keys whose outcome is unknown.
    private func send(
        _ append: AppendRequest, body: BatchBody<some Encodable>, into result: inout BatchResult
    ) async throws {
        var body = body
        var retries = Retries(seconds: retryFor)
        var hasReply = false
        while true {
            let failure: any Error
            do {
                let bytes = try AppendRequest.encode(body)
                let reply: BatchReply = try await attempt(append, body: bytes, retries: retries)
                hasReply = true
                reply.add(to: &result)
                body.keys.removeAll { reply.errors[$0]?.status != 503 }
                if body.keys.isEmpty { return }
                failure = Refusal(status: 503, message: "Some logs did not confirm the entry")
            } catch {
                failure = error
            }
            do {
                try await retries.pause(after: failure)
            } catch {
                guard hasReply, !Task.isCancelled else { throw error }
                // The remaining keys stay in `errors`.
                return
            }
        }
    }
}

private struct BatchBody<Value: Encodable>: Encodable {
    var keys: [String]
    var value: Value
}

private struct BatchReply: Decodable {
    struct Failure: Decodable {
        var status: Int
        var error: String
    }

    var offsets: [String: String]
    var errors: [String: Failure]

    func add(to result: inout BatchResult) {
        for (key, offset) in offsets {
            result.offsets[key] = offset
            result.errors[key] = nil
        }
        for (key, failure) in errors {
            result.errors[key] = Refusal(status: failure.status, message: failure.error)
        }
    }
}
