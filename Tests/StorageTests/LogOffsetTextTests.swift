import Keyspace
import Storage
import Testing
import Wire

@Suite("The text of an offset") struct LogOffsetTextTests {
    @Test(arguments: [
        LogOffset.zero, .max,
        LogOffset(stamp: Stamp(rawValue: 1_798_761_600_123 << 20 | 77), ordinal: 5),
    ])
    func `is the same in a reply and in a string`(offset: LogOffset) {
        let quoted = [UInt8](capacity: LogOffset.quotedBytes) { offset.writeQuoted(into: &$0) }
        #expect(String(decoding: quoted, as: UTF8.self) == "\"\(offset.text)\"")
    }
}
