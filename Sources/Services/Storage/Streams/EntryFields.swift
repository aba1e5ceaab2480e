import Safety
public import Wire

/// The names and values of an entry that XADD made, in turn.
///
/// ```
/// how many · length · name · length · value · …      numbers have seven bits a byte, low bits first
/// ```
public struct EntryFields: ~Escapable {
    private let bytes: RawSpan
    private var at = 0
    /// How many names and values there are together.
    public private(set) var count = 0

    /// The one field that Redis clients see in an entry that came over HTTP.
    public static var dataName: StaticString { "data" }

    @_lifetime(copy bytes)
    public init(_ bytes: RawSpan) {
        self.bytes = bytes
        count = number()
    }

    /// The next name or value. Call it `count` times.
    @_lifetime(copy self)
    public mutating func next() -> RawSpan {
        let length = min(number(), bytes.count - at)
        at += length
        return bytes.extracting((at - length)..<at)
    }

    private mutating func number() -> Int {
        var value = 0
        var shift = 0
        while at < bytes.count {
            let byte = Int(bytes[at])
            at += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80 { break }
            shift += 7
        }
        return value
    }

    // MARK: Encoding

    /// The most room that `count` names and values of `bytes` in all can take.
    @inlinable
    public static func bytesMax(count: Int, bytes: Int) -> Int { bytes + 5 * (count + 1) }

    /// Encodes `count` names and values, and returns the part of `room` that they fill.
    @inlinable @inline(__always)
    public static func write(
        count: Int, to room: UnsafeMutableRawBufferPointer, _ part: (Int) -> UnsafeRawBufferPointer
    ) -> UnsafeRawBufferPointer {
        var at = unsafe write(count, to: room, at: 0)
        for place in 0..<count {
            let bytes = unsafe part(place)
            at = unsafe write(bytes.count, to: room, at: at)
            unsafe UnsafeMutableRawBufferPointer(rebasing: room[at...]).copyMemory(from: bytes)
            at += bytes.count
        }
        return unsafe UnsafeRawBufferPointer(rebasing: room[..<at])
    }

    static func encoded(_ parts: [[UInt8]]) -> [UInt8] {
        let joined = Array(parts.joined())
        let most = bytesMax(count: parts.count, bytes: joined.count)
        return unsafe [UInt8](unsafeUninitializedCapacity: most) { room, filled in
            unsafe joined.withUnsafeBytes { all in
                var end = 0
                filled = unsafe write(count: parts.count, to: .init(room)) { place in
                    end += parts[place].count
                    return unsafe .init(rebasing: all[(end - parts[place].count)..<end])
                }.count
            }
        }
    }

    @inlinable
    static func write(_ number: Int, to room: UnsafeMutableRawBufferPointer, at start: Int) -> Int {
        var rest = number
        var at = start
        while rest >= 0x80 {
            unsafe room[at] = UInt8(truncatingIfNeeded: rest) | 0x80
            rest = rest >> 7
            at = at + 1
        }
        unsafe room[at] = UInt8(rest)
        return at + 1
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
        for place in 0..<count {
            if place > 0 { writer.write(byte: UInt8(ascii: place % 2 == 1 ? ":" : ",")) }
            LossyJSONString.write(rest.next(), into: &writer)
        }
        writer.write(byte: UInt8(ascii: "}"))
    }
}
