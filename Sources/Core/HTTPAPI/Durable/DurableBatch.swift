public import Keyspace
import Safety
public import Wire

/// The entries that one read of a log has found, and how they are sent: as a reply (sections 5.6 and
/// 5.7), or as events (5.8).
public struct DurableBatch {
    public let type: MediaType
    /// The offsets before the first entry and after the last.
    public let start: LogOffset
    public var end: LogOffset
    /// The log has no more entries, for now or for good.
    public var isUpToDate = false
    public var isFinal = false
    public var count = 0
    public var storedBytes = 0
    /// The body of a reply, once `add` has copied the entries.
    public private(set) var bytes: [UInt8]

    public init(_ type: MediaType, from start: LogOffset) {
        self.type = type
        self.start = start
        end = start
        bytes = type.isJSON ? Array("[]".utf8) : []
    }

    public mutating func add(_ entry: RawSpan) {
        if type.isJSON { bytes.removeLast() }
        if type.isJSON, bytes.count > 1 { bytes.append(UInt8(ascii: ",")) }
        bytes.append(bytes: entry)
        if type.isJSON { bytes.append(UInt8(ascii: "]")) }
    }

    /// The cursor of a live reply: the number of the present 20 seconds, counted from 9 October 2024,
    /// and always greater than the client's. So no cache answers a client twice alike (section 10.1).
    public static func nextCursor(after sent: UInt64, atMs nowMs: Int64, random: UInt64) -> UInt64 {
        let current = UInt64(max(0, nowMs - 1_728_432_000_000) / 20_000)
        return sent < current ? current : sent + 1 + random % 180
    }

    // MARK: As a reply

    /// `identity` tells the log from an earlier one of its name. `isPublic`: reading needs no token.
    public func reply(
        to request: DurableRequest, identity: UInt64, isPublic: Bool, expires: Bool, cursor: UInt64
    ) -> DurableReply {
        let isPoll = request.live == .longPoll
        var reply = DurableReply(isPoll && count == 0 ? .noContent : .ok).withNextOffset(
            end, isClosed: isFinal)
        if isUpToDate { reply = reply.withField("Stream-Up-To-Date", "true") }
        if isPoll, !isFinal { reply = reply.withField("Stream-Cursor", "\(cursor)") }
        if reply.status == .ok { reply = reply.withField("Content-Type", type.text) }
        guard reply.status == .ok, request.position != .now else {
            return reply.withField("Cache-Control", "no-store")
        }
        let tag =
            "\"\(identity):\(start.text):\(end.text)\(isFinal ? ":c" : isUpToDate ? "" : ":m")\""
        let clientTags = request.ifNoneMatch?.split { $0 == "," || $0 == " " } ?? []
        if clientTags.contains(where: { $0 == "*" || $0.hasSuffix(tag) }) {
            reply.status = .notModified
        }
        // A cached end would hide new entries from a client that does not go on to a live read.
        let isCacheable = !expires && (isPoll || isFinal || !isUpToDate)
        let age = isCacheable ? "max-age=60, stale-while-revalidate=300" : "no-cache"
        return reply.withField("ETag", tag)
            .withField("Cache-Control", "\(isPublic ? "public" : "private"), \(age)")
            .withField("Vary", isPublic ? "Origin" : "Origin, Authorization, X-API-Key")
    }

    // MARK: As events

    public var eventsReply: DurableReply {
        let reply = DurableReply(.ok).withField("Content-Type", "text/event-stream")
            .withField("Cache-Control", "no-cache, no-store, no-transform")
            .withField("X-Accel-Buffering", "no")
        return type.isText ? reply : reply.withField("Stream-SSE-Data-Encoding", "base64")
    }

    public func eventsByteCount(cursor: UInt64) -> Int {
        var total = 0
        renderEvents(cursor: cursor) { total += $0.count }
        return total
    }

    public func writeEvents(cursor: UInt64, into writer: inout ByteWriter) {
        renderEvents(cursor: cursor) { writer.write($0) }
    }

    /// A `data` event if there are entries, and a `control` event.
    @inline(__always)
    private func renderEvents(cursor: UInt64, _ write: (RawSpan) -> Void) {
        func emit(_ text: String) {
            text.withBytes(write)
        }
        if count > 0 {
            emit("event: data\ndata:")
            let nextLine: StaticString = "\ndata:"
            var encoded: [UInt8] = []
            if !type.isText { Base64.append(bytes.bytes, .standard, to: &encoded) }
            let payload = type.isText ? bytes : encoded
            let text = payload.bytes
            // Every line gets its `data:`, so an entry can't pose as an event of ours.
            var at = 0
            while true {
                // A client drops one space after the colon.
                if at < text.count, text[at] == 0x20 { emit(" ") }
                var end = at
                while end < text.count, text[end] != 0x0A, text[end] != 0x0D {
                    end += 1
                }
                write(text.extracting(at..<end))
                if end == text.count { break }
                at = end + 1
                if at < text.count, text[end] == 0x0D, text[at] == 0x0A {
                    at += 1
                }
                write(nextLine.bytes)
            }
            emit("\n\n")
        }
        emit("event: control\ndata:{\"streamNextOffset\":\"\(end.text)\",")
        emit(isFinal ? "\"streamClosed\":true" : "\"streamCursor\":\"\(cursor)\"")
        emit(isUpToDate ? ",\"upToDate\":true}\n\n" : "}\n\n")
    }
}
