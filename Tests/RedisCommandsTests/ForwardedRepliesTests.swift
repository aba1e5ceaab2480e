import Testing

@testable import RedisCommands

@Suite("Replies and cursors of other nodes") struct ForwardedRepliesTests {
    static let replies = [
        "+OK\r\n", "-ERR no\r\n", "$-1\r\n", "$0\r\n\r\n", "$6\r\n\r\n*1\r\n\r\n", "*-1\r\n",
        "*0\r\n", "*2\r\n*1\r\n:1\r\n$1\r\na\r\n", "%1\r\n+a\r\n~1\r\n_\r\n", "=5\r\ntxt:a\r\n",
        "|1\r\n+a\r\n+b\r\n,1.5\r\n", ">2\r\n+invalidate\r\n_\r\n", "@elsewhere\r\n",
    ].map { Array($0.utf8) }

    @Test func `replies come out whole however they are cut`() {
        let bytes = Array(Self.replies.joined())
        for size in 1...bytes.count {
            var (splitter, found) = (ReplySplitter(), [[UInt8]]())
            for start in stride(from: 0, to: bytes.count, by: size) {
                splitter.feed(Array(bytes[start...].prefix(size)))
                while let reply = splitter.nextReply() { found.append(reply) }
            }
            #expect(found == Self.replies)
            #expect(splitter.byteCount == 0)
        }
    }

    @Test func `a dropped reply takes no memory and the next one is whole`() {
        let value = "$99\r\n" + String(repeating: "\n", count: 99) + "\r\n"
        let bytes = Array("*2\r\n\(value)\(value)+OK\r\n".utf8)
        for cut in 1..<bytes.count - 5 {
            var (splitter, found) = (ReplySplitter(), [[UInt8]]())
            splitter.feed(Array(bytes[..<cut]))
            #expect(splitter.nextReply() == nil)
            #expect(splitter.partialCount == cut)
            splitter.dropPartialReply(replacingWith: [1])
            for byte in bytes[cut...] {
                splitter.feed([byte])
                while let reply = splitter.nextReply() { found.append(reply) }
                #expect(splitter.byteCount < 8)
            }
            #expect(found == [[1], Array("+OK\r\n".utf8)])
        }
    }

    private func cursor(_ number: UInt64, _ primaries: [UInt8]) throws -> SpreadCursor {
        let read = unsafe Array("\(number)".utf8).withUnsafeBytes {
            unsafe SpreadCursor($0.bytes, primaries: primaries)
        }
        return try #require(read)
    }

    @Test func `a scan visits each node, and starts again when a group has moved`() throws {
        let primaries: [UInt8] = [7, 2, 7, 255]
        var scan = try cursor(0, primaries)
        for node: UInt8 in [2, 7, 255] {
            #expect(scan.node == node && scan.inner == 0)
            scan.advance(to: 1 << 34 - 1, primaries: primaries)
            #expect(try cursor(scan.number, primaries) == scan)
            let again = try cursor(scan.number, [7, 2, 2, 255])
            #expect(again.node == 2 && again.inner == 0)
            scan.advance(to: 0, primaries: primaries)
        }
        #expect(scan.number == 0)
    }
}
