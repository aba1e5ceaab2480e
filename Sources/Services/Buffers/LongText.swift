public import Compression
import Safety
public import Wire

/// A part of a reply: a range of shared bytes.
public struct LongPart {
    public let bytes: SharedBytes
    public var range: Range<Int>
    /// The compression state of the reply, or nil; and whether this is the reply's last part.
    public var coded: CompressedReply? = nil
    public var endsReply = false
    /// Set if the part is a run of messages, of which `bytes` is the first.
    public var backlog: MessageBacklog?

    public init(_ bytes: SharedBytes, _ range: Range<Int>? = nil) {
        self.bytes = bytes
        self.range = range ?? 0..<bytes.count
    }

    public init(
        _ bytes: SharedBytes, _ range: Range<Int>? = nil, of coded: CompressedReply,
        endsReply: Bool = false
    ) {
        self.init(bytes, range)
        self.coded = coded
        self.endsReply = endsReply
    }

    public var raw: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(rebasing: bytes.bytes[range])
    }
}

/// Text with long values in it, by reference: a reply that consists of several records.
public struct LongText {
    public struct Part {
        /// The offset in `text` at which the part is inserted.
        public var at: Int
        public let part: LongPart

        public init(at: Int, part: LongPart) {
            self.at = at
            self.part = part
        }
    }

    public private(set) var text: [UInt8] = []
    public private(set) var parts: [Part] = []
    public private(set) var count = 0

    public init(_ text: [UInt8] = [], _ parts: [Part] = []) {
        self.text = text
        self.parts = parts
        count = parts.reduce(text.count) { $0 + $1.part.range.count }
    }

    public mutating func append(_ byte: UInt8) {
        text.append(byte)
        count += 1
    }

    public mutating func append(_ bytes: RawSpan) {
        text.append(bytes: bytes)
        count += bytes.count
    }

    public mutating func append(_ part: LongPart) {
        parts.append(Part(at: text.count, part: part))
        count += part.range.count
    }

    /// Writes all of it, long values too.
    public func write(into writer: inout ByteWriter) {
        let bytes = text.bytes
        var from = 0
        for one in parts {
            let shared = one.part.bytes
            writer.write(bytes.extracting(from..<one.at))
            writer.write(shared.span.extracting(one.part.range))
            from = one.at
        }
        writer.write(bytes.extracting(droppingFirst: from))
    }

    public mutating func append(_ other: LongText) {
        for one in other.parts { parts.append(Part(at: text.count + one.at, part: one.part)) }
        text += other.text
        count += other.count
    }
}
