import Safety
public import Wire

/// The names and values of an entry that XADD made, in turn.
///
/// ```
/// how many · length · name · length · value · …      numbers have seven bits a byte, low bits first
/// ```
public struct EntryFields: ~Escapable {
    private let bytes: RawSpan
    private var offset = 0
    /// How many names and values there are together.
    public private(set) var count = 0

    /// The one field that Redis clients see in an entry that came over HTTP.
    public static var dataName: StaticString { "data" }

    @_lifetime(copy bytes)
    public init(_ bytes: RawSpan) {
        self.bytes = bytes
        count = readVarint()
    }

    /// The next name or value. Call it `count` times.
    @_lifetime(copy self)
    public mutating func next() -> RawSpan {
        let length = min(readVarint(), bytes.count - offset)
        offset += length
        return bytes.extracting((offset - length)..<offset)
    }

    private mutating func readVarint() -> Int {
        var value = 0
        var shift = 0
        while offset < bytes.count {
            let byte = Int(bytes[offset])
            offset += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80 { break }
            shift += 7
        }
        return value
    }

    // MARK: Encoding

    /// The most space that `count` names and values of `bytes` in all can take.
    @inlinable
    public static func bytesMax(count: Int, bytes: Int) -> Int { bytes + 5 * (count + 1) }

    /// Encodes `count` names and values, and returns the part of `buffer` that they fill.
    @inlinable @inline(__always)
    public static func write(
        count: Int, to buffer: UnsafeMutableRawBufferPointer,
        _ part: (Int) -> UnsafeRawBufferPointer
    ) -> UnsafeRawBufferPointer {
        var offset = unsafe writeVarint(count, to: buffer, at: 0)
        for index in 0..<count {
            let bytes = unsafe part(index)
            offset = unsafe writeVarint(bytes.count, to: buffer, at: offset)
            unsafe UnsafeMutableRawBufferPointer(rebasing: buffer[offset...]).copyMemory(
                from: bytes)
            offset += bytes.count
        }
        return unsafe UnsafeRawBufferPointer(rebasing: buffer[..<offset])
    }

    static func encoded(_ parts: [[UInt8]]) -> [UInt8] {
        let joined = Array(parts.joined())
        let limit = bytesMax(count: parts.count, bytes: joined.count)
        return unsafe [UInt8](unsafeUninitializedCapacity: limit) { buffer, filled in
            unsafe joined.withUnsafeBytes { all in
                var end = 0
                filled = unsafe write(count: parts.count, to: .init(buffer)) { index in
                    end += parts[index].count
                    return unsafe .init(rebasing: all[(end - parts[index].count)..<end])
                }.count
            }
        }
    }

    @inlinable
    static func writeVarint(_ number: Int, to buffer: UnsafeMutableRawBufferPointer, at start: Int)
        -> Int
    {
        var rest = number
        var offset = start
        while rest >= 0x80 {
            unsafe buffer[offset] = UInt8(truncatingIfNeeded: rest) | 0x80
            rest = rest >> 7
            offset = offset + 1
        }
        unsafe buffer[offset] = UInt8(rest)
        return offset + 1
    }

    // MARK: As a JSON object

    /// The length of what `writeJSON` writes.
    public var jsonCount: Int {
        var rest = self
        var total = max(2, count + 1)
        for _ in 0..<count { total += LossyJSONString.encodedCount(rest.next()) }
        return total
    }

    /// Names and values are strings, written as keys are.
    public func writeJSON(into writer: inout ByteWriter) {
        var rest = self
        writer.write(byte: UInt8(ascii: "{"))
        for index in 0..<count {
            if index > 0 { writer.write(byte: UInt8(ascii: index % 2 == 1 ? ":" : ",")) }
            LossyJSONString.write(rest.next(), into: &writer)
        }
        writer.write(byte: UInt8(ascii: "}"))
    }
}
