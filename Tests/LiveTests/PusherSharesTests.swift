import Cluster
import Keyspace
import Live
import Pusher
import Safety
import Testing
import Wire

@testable import ShardRuntime
@testable import Storage

@Suite("Shares of a Pusher channel") struct PusherSharesTests {
    @Test(arguments: [("client-typing", MessageShares.pusherClients), ("order", Principal.pusher)])
    func `a flood of client events does not fill the share of triggers`(
        name: String, publisher: Principal
    ) {
        let event = ChannelEvent(name: Array(name.utf8), data: Array(#"{"event":"client-x"}"#.utf8))
        let message = TopicMessage(
            table: Array("pusher".utf8), key: Array("private-a".utf8), value: event.value,
            isJSON: true, timeMs: 0, ownerHigh: 0, ownerLow: 0, ownerName: [])
        let text = message.withBorrowedMessage { message in
            [UInt8](capacity: 1000) { PublishedText(message).write(into: &$0) }
        }
        let found = MessageShares.publisher(of: text.bytes, owner: .pusher)
        #expect(found == publisher)
    }

    @Test func `a client event that another node has forwarded does not count as a backend's`() {
        #expect(Caller.pusherClient.with(login: .unknown, checkedAt: 0).isPusherClient)
        #expect(!Caller.nodeComponent(.pusher).isPusherClient)
    }
}
