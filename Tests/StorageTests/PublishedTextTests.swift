import Cluster
import Testing
import Wire

@testable import Storage

@Suite("The text of a published message") struct PublishedTextTests {
    @Test(arguments: [
        (Array("{\r\n\"a\":1}".utf8), true, "al", #"{  "a":1},"timestamp":17,"owner":"al"}}"#),
        (Array("a\n\"é".utf8), false, "", #""a\n\"é","timestamp":17,"owner":null}}"#),
        ([0xFF, 0], false, "al", #""/wA=","timestamp":17,"owner":"al","encoding":"base64"}}"#),
    ])
    func `is one line of exactly the announced length`(
        value: [UInt8], isJSON: Bool, owner: String, rest: String
    ) {
        let message = TopicMessage(
            table: Array("t".utf8), key: Array("k\n".utf8), value: value, isJSON: isJSON,
            timeMs: 17,
            ownerHigh: 0, ownerLow: 0, ownerName: Array(owner.utf8))
        let (count, text) = message.withBorrowedMessage { message in
            (
                PublishedText(message).byteCount,
                [UInt8](capacity: 200) { PublishedText(message).write(into: &$0) }
            )
        }
        let expected = #"{"event":"Published","table":"t","key":"k\n","value":{"value":"# + rest
        #expect(String(decoding: text, as: UTF8.self) == expected)
        #expect(count == text.count)
    }
}
