import Keyspace
import Live
import Safety
import ShardRuntime
import Storage
import Testing

@Suite("The keys that streams hold") struct StreamPresencesTests {
    private let stream = SubscriberID(rawValue: 1)
    private let wanted = StreamPresence(
        at: RecordName(table: 9, key: [1]),
        terms: .init(principal: .anonymous, reach: .all, lingerMs: 0))

    @Test func `a second presence at a key replaces the first`() {
        var presences = StreamPresences()
        let first = presences.request(wanted, for: stream, heldBy: nil)
        let second = presences.request(wanted, for: stream, heldBy: nil)
        let replies = [first, second].map { presences.confirm($0, of: stream, isPresent: true) }
        #expect(replies.map(\.isWanted) == [true, true])
        #expect(replies.map(\.isSurplus) == [false, true])
        #expect(presences[stream].count == 1)
    }

    @Test func `a refusal leaves the first presence alone`() {
        var presences = StreamPresences()
        for isPresent in [true, false] {
            let request = presences.request(wanted, for: stream, heldBy: nil)
            let reply = presences.confirm(request, of: stream, isPresent: isPresent)
            #expect(reply.isWanted && !reply.isSurplus)
        }
        #expect(presences[stream].count == 1)
    }

    @Test func `a key that was released before the reply is left again`() {
        var presences = StreamPresences()
        let request = presences.request(wanted, for: stream, heldBy: nil)
        _ = presences.remove(from: stream) { _ in true }
        let reply = presences.confirm(request, of: stream, isPresent: true)
        #expect(!reply.isWanted && reply.isSurplus)
    }
}
