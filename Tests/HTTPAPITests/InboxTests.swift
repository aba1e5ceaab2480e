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

    private func batch(_ text: String, query: String = "", valueBytesMax: Int = .max) throws
        -> BatchBody
    {
        let body = bytes(text)
        var batch = try BatchBody(body.bytes, options: options(query), valueBytesMax: valueBytesMax)
        while try !batch.continueReading(hashing: KeyHash(seed: 1)) {}
        return batch
    }

    private func options(_ text: String) throws -> EntryOptions? {
        let query = bytes(text)
        let items = QueryItems(ByteRange(start: 0, count: UInt32(query.count)))
        return try EntryOptions.parse(items, in: query.bytes)
    }

    private func query(_ text: String, deletes: Bool = false) throws -> EntryQuery {
        let query = bytes(text)
        let items = QueryItems(ByteRange(start: 0, count: UInt32(query.count)))
        return try deletes
            ? EntryQuery.parseDeletion(items, in: query.bytes)
            : EntryQuery.parsePage(items, in: query.bytes)
    }

    @Test func `a batch has its keys and its value in any order`() throws {
        #expect(try batch(#"{"keys":["a"],"value":[1]}"#).entries.map(\.value) == [22..<25])
        #expect(try batch(#"{"value":null,"keys":["a"]}"#).entries.map(\.value) == [9..<13])
    }

    @Test(arguments: [
        "", "[]", #"{"keys":["a"]}"#, #"{"value":1}"#, #"{"keys":"a","value":1}"#,
        #"{"keys":["a"],"value":1,"keep":5}"#, #"{"keys":["a"],"keys":["b"],"value":1}"#,
        #"{"keys":["a"],"value":1,"value":2}"#, #"{"keys":["a"],"value":1"#,
        #"{"keys":["a","\u0061"],"value":1}"#, #"{"keys":[""],"value":1}"#,
        #"{"keys":[1],"value":1}"#, #"{"entries":{}}"#, #"{"entries":[],"value":1}"#,
        #"{"entries":[],"keys":[]}"#, #"{"entries":[],"entries":[]}"#, #"{"entries":[1]}"#,
        #"{"entries":[{"key":"a"}]}"#, #"{"entries":[{"value":1}]}"#,
    ])
    func `another body is refused`(_ body: String) {
        #expect(refusal { _ = try batch(body) } == .badRequest)
    }

    @Test(arguments: [(1, 10_000), (1677, 10_000), (1678, 9998), (1 << 20, 16)])
    func `a batch has 10,000 keys and 16 MiB at most`(_ valueBytes: Int, _ keysMax: Int) throws {
        func status(keyCount: Int) -> HTTPStatus? {
            let keys = (0..<keyCount).map(String.init)
            let value = String(repeating: "1", count: valueBytes)
            return refusal { _ = try batch(#"{"keys":\#(keys),"value":\#(value)}"#) }
        }
        #expect(status(keyCount: keysMax) == nil)
        #expect(status(keyCount: keysMax + 1) == .contentTooLarge)
    }

    @Test func `the limit on values holds for the whole body of a list of entries`() {
        let entries = #"{"entries":[{"key":"a","value":1}]}"#
        #expect(refusal { _ = try batch(entries, valueBytesMax: 35) } == nil)
        #expect(refusal { _ = try batch(entries, valueBytesMax: 34) } == .contentTooLarge)
        let keys = #"{"keys":["a"],"value":12}"#
        #expect(refusal { _ = try batch(keys, valueBytesMax: 2) } == nil)
        #expect(refusal { _ = try batch(keys, valueBytesMax: 1) } == .contentTooLarge)
    }

    @Test func `each entry knows its number among those of its key, and the next one`() throws {
        let entries = ["a", "b", "a", #"\u0061"#].map { #"{"key":"\#($0)","value":1}"# }
        let body = try batch(#"{"entries":[\#(entries.joined(separator: ","))]}"#)
        #expect(body.entries.map(\.number) == [0, 0, 1, 2])
        #expect(body.entries.map(\.next) == [2, nil, 3, nil])
    }

    @Test func `an entry's fields mean what the parameters do, and replace them`() throws {
        let fields = #""id":"a b","hooks":false,"state":"read","time":17,"quiet":null"#
        let body = try batch(
            #"{"entries":[{"key":"a","value":1,\#(fields)},{"key":"b","value":1}]}"#,
            query: "state=archived")
        #expect(try body.options(at: 0) == options("id=a%20b&hooks=false&state=read&time=17"))
        #expect(try body.options(at: 1) == options("state=archived"))
        #expect(try options("keep=5&hooks=true&quiet=false") == nil)
    }

    @Test(arguments: [
        #""id":7"#, #""id":"""#, #""quiet":1"#, #""hooks":"false""#, #""state":"seen""#,
        #""time":0"#, #""time":-1"#, #""time":1.5"#, #""time":"17""#, #""keep":5"#, #""key":"b""#,
        #""time":1,"time":2"#, #""quiet":true,"state":"unread""#,
    ])
    func `a bad field is refused with its entry's position`(_ field: String) {
        let text = #"{"entries":[{"key":"a","value":1},{"key":"a","value":1,\#(field)}]}"#
        let error = #expect(throws: RequestRefusal.self) { try batch(text) }
        #expect(error?.status == .badRequest)
        #expect(error?.message.string.hasPrefix("entries[1]: ") == true)
    }

    @Test(arguments: [
        "hooks=0", "state=read,unread", "time=now", "time=1&time=2", "quiet=true&state=read", "id=",
    ])
    func `a bad parameter of an entry is refused`(_ text: String) {
        #expect(refusal { _ = try options(text) } == .badRequest)
    }

    @Test(arguments: ["id=a&quiet=true", "hooks=false", "state=unread", "id=a&state=read&time=17"])
    func `an entry's options reach another node as they are`(_ text: String) throws {
        var packer = Packer()
        try options(text)?.pack(into: &packer)
        var unpacker = Unpacker(packer.bytes)
        #expect(try EntryOptions(from: &unpacker) == options(text))
        #expect(unpacker.isValid && unpacker.remainingBytes == 0)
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
