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
        var failures = 0

        public mutating func next() async throws -> Event? {
            while ready.isEmpty, !reader.isFinished {
                do {
                    try await read()
                } catch {
                    connection = nil
                    try Task.checkCancellation()
                    if let refusal = error as? Refusal, isFinal(refusal) { throw refusal }
                    // After a restart of the node not all come back in the same moment.
                    let longest = Swift.min(5, Double(1 << Swift.min(failures, 3)))
                    failures += 1
                    try await Task.sleep(for: .seconds(Double.random(in: 0...longest)))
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
            failures = 0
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
