import Foundation

/// The events of a subscription, over all of its connections. Leaving the loop or cancelling its task ends it.
public struct Events: AsyncSequence, Sendable {
    let client: Client
    let reader: any Reader

    public func makeAsyncIterator() -> Iterator { Iterator(client: client, reader: reader) }

    public struct Iterator: AsyncIteratorProtocol {
        let client: Client
        var reader: any Reader
        var connection: Connection?
        var ready: ArraySlice<Event> = []
        var backoff = StreamBackoff()

        public mutating func next() async throws -> Event? {
            while ready.isEmpty, !reader.isFinished {
                do {
                    try await read()
                } catch {
                    let advisedMs = connection?.retryMs
                    connection = nil
                    try Task.checkCancellation()
                    if let refusal = error as? Refusal, isFinal(refusal) { throw refusal }
                    let pauseMs = backoff.pauseMs(after: error, advisedMs: advisedMs)
                    try await Task.sleep(for: .milliseconds(pauseMs))
                }
            }
            return ready.popFirst()
        }

        private mutating func read() async throws {
            guard let connection else {
                let (path, lastID) = try await reader.prepare(client)
                var request = try await client.request("GET", path)
                request.setValue(lastID, forHTTPHeaderField: "Last-Event-ID")
                request.timeoutInterval = client.silence
                connection = Connection(request)
                return
            }
            let message = try await connection.next()
            backoff.noteSuccess()
            // Tokens of a few seconds are left to end, or each connection would begin with this warning.
            if message.name == "expiring", client.isTokenRenewable, connection.age > 5 {
                self.connection = nil
            }
            ready = reader.take(message)[...]
        }

        private func isFinal(_ refusal: Refusal) -> Bool {
            (400..<500).contains(refusal.status) && refusal.status != 408 && refusal.status != 429
                && !(refusal.status == 401 && client.isTokenRenewable)
        }
    }
}

/// How long a subscription waits before its next connection.
struct StreamBackoff {
    private static let backoffMsMax = 5000
    /// With a longer `retry:`, a node gives the client its place in a returning crowd.
    private static let usualAdviceMsMax = 2500

    private var failures = 0
    /// The node's last `retry:`. It outlasts attempts that fail.
    private var lastAdvisedMs = 0

    mutating func noteSuccess() { failures = 0 }

    /// `advisedMs` is the last `retry:` of the connection that has ended.
    mutating func pauseMs(after error: any Error, advisedMs: Int?) -> Int {
        lastAdvisedMs = advisedMs ?? lastAdvisedMs
        if error is Connection.End, let advisedMs { return advisedMs }
        // After a restart of the node not all come back in the same moment.
        let backoffMs = Int.random(in: 0...min(Self.backoffMsMax, 1000 << min(failures, 3)))
        failures += 1
        // After a failure another node may serve at once, so only a crowd waits for the node's advice.
        let isInCrowd = lastAdvisedMs > Self.usualAdviceMsMax && !(error is Connection.Overrun)
        return isInCrowd ? max(backoffMs, lastAdvisedMs) : backoffMs
    }
}
