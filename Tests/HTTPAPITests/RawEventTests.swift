import Safety
import Testing
import Wire

@testable import HTTPAPI

@Suite("Raw events") struct RawEventTests {
    private func rawData(of string: String) -> String? {
        let event = Array(#"{"event":"Appended","value":"\#(string)"}"#.utf8)
        return EventStreamFormat.rawData(of: event.bytes).map {
            String(decoding: $0, as: UTF8.self)
        }
    }

    @Test func `each line break begins a data line`() {
        #expect(rawData(of: "") == "data: \n\n")
        #expect(rawData(of: #"a\r\nb\n\rc\r"#) == "data: a\ndata: b\ndata: \ndata: c\ndata: \n\n")
    }

    @Test func `a string with too many escapes is not decoded`() {
        let most = String(repeating: #"\t"#, count: JSONString.escapesMax)
        #expect(rawData(of: most)?.utf8.count == JSONString.escapesMax + 8)
        #expect(rawData(of: most + #"\t"#) == nil)
    }
}
