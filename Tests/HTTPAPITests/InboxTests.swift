import Keyspace
import Safety
import TestBytes
import Testing
import Wire

@testable import HTTPAPI

/// The status of the refusal; nil if there is none.
private func refusal(_ body: () throws -> Void) -> HTTPStatus? {
    do {
        try body()
        return nil
    } catch {
        return (error as? RequestRefusal)?.status
    }
}

@Suite("Batches and pages of logs") struct InboxTests {
    private static let offset = "0001798320647123_0000256000000007"

    private func batch(_ text: String) throws -> BatchBody {
        let body = bytes(text)
        return try BatchBody(body.bytes)
    }

    private func query(_ text: String, deletes: Bool = false) throws -> EntryQuery {
        let query = bytes(text)
        let items = QueryItems(ByteRange(start: 0, count: UInt32(query.count)))
        return try deletes
            ? EntryQuery.parseDeletion(items, in: query.bytes)
            : EntryQuery.parsePage(items, in: query.bytes)
    }

    @Test func `a batch has its keys and its value in any order`() throws {
        #expect(try batch(#"{"keys":["a"],"value":[1]}"#).value == 22..<25)
        #expect(try batch(#"{"value":null,"keys":[]}"#).value == 9..<13)
    }

    @Test(arguments: [
        "", "[]", #"{"keys":["a"]}"#, #"{"value":1}"#, #"{"keys":"a","value":1}"#,
        #"{"keys":["a"],"value":1,"keep":5}"#, #"{"keys":["a"],"keys":["b"],"value":1}"#,
        #"{"keys":["a"],"value":1,"value":2}"#, #"{"keys":["a"],"value":1"#,
    ])
    func `another body is refused`(_ body: String) {
        #expect(refusal { _ = try batch(body) } == .badRequest)
    }

    @Test(arguments: [(1, 10_000), (1677, 10_000), (1678, 9998), (1 << 20, 16)])
    func `a batch has 10,000 keys and 16 MiB at most`(_ valueBytes: Int, _ keysMax: Int) throws {
        let body = try batch(#"{"keys":[],"value":\#(String(repeating: "1", count: valueBytes))}"#)
        #expect(refusal { try body.checkSize(keyCount: keysMax) } == nil)
        #expect(refusal { try body.checkSize(keyCount: keysMax + 1) } == .contentTooLarge)
    }

    @Test func `the reply names each key once, as JSON`() {
        var reply = BatchReply()
        #expect(reply.text == bytes(#"{"offsets":{},"errors":{}}"#))
        reply.add(bytes("a"), singleReply: bytes(#"{"offset":"1_2"}"#))
        reply.add(bytes("b"), status: .conflict, error: "Not a \"log\"")
        reply.add(bytes("c\""), singleReply: bytes(#"{"offset":"3_4"}"#))
        #expect(
            String(decoding: reply.text, as: UTF8.self)
                == #"{"offsets":{"a":"1_2","c\"":"3_4"},"errors":{"b":{"status":409,"error":"Not a \"log\""}}}"#
        )
    }

    @Test func `a page has the newest 20 entries unless the query says otherwise`() throws {
        #expect(try query("") == EntryQuery(offset: .max, limit: 20))
        let older = try query("limit=1000&before=\(Self.offset)")
        #expect(older.offset.text == Self.offset && older.limit == 1000)
        #expect(try query("offset=\(Self.offset)", deletes: true).offset.text == Self.offset)
    }

    @Test(arguments: ["limit=0", "limit=1001", "limit=", "limit=1&limit=2", "before=start"])
    func `a bad query for a page is refused`(_ text: String) {
        #expect(refusal { _ = try query(text) } == .badRequest)
    }

    @Test(arguments: ["", "offset=", "offset=1", "offset=\(offset)&offset=\(offset)"])
    func `a deletion needs one offset`(_ text: String) {
        #expect(refusal { _ = try query(text, deletes: true) } == .badRequest)
    }
}
