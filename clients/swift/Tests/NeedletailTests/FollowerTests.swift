import Foundation
import Testing

@testable import Needletail

@Suite struct FollowerTests {
    @Test("does not go back to an entry that was removed")
    func removal() {
        var follower = Follower(table: "t", key: "k", position: .after("07"))
        let data = Data(#"{"event":"removed","table":"t","key":"k","offset":"03"}"#.utf8)
        let events = follower.take(Message(name: "removed", data: data))
        #expect(events.isEmpty && follower.position.text == "07")
    }
}
