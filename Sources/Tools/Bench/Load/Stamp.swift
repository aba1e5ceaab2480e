import Safety

/// A marker in each published value. It tells a subscriber which event this is, how old it is, and
/// whether it belongs to this run.
///
/// A stamp is fixed-width text that needs no JSON escapes. So a search finds it in any envelope
/// that a server puts around a value, and it can be written into a prepared request in place.
struct Stamp: Equatable {
    /// `ntb1`, five numbers of eight hexadecimal digits, one of sixteen.
    static let byteCount = 4 + 5 * 8 + 16
    private static var mark: StaticString { "ntb1" }

    /// Distinguishes this run's events from values that an earlier run left in the server.
    var run: UInt32
    /// Counts all events of a run.
    var event: UInt32
    var key: UInt32
    /// Counts the events of one key, from 1.
    var sequence: UInt32
    /// All events of the key up to this number were acknowledged before this event was sent, so it
    /// must arrive after them. Concurrent writes have no order.
    var acknowledgedUpTo: UInt32
    /// The scheduled send time, on this machine's monotonic clock.
    var sentNs: UInt64

    func write(to buffer: inout MutableSpan<UInt8>, at offset: Int) {
        buffer.write(Self.mark.bytes, at: offset)
        Self.writeHex(UInt64(run), digits: 8, to: &buffer, at: offset + 4)
        Self.writeHex(UInt64(event), digits: 8, to: &buffer, at: offset + 12)
        Self.writeHex(UInt64(key), digits: 8, to: &buffer, at: offset + 20)
        Self.writeHex(UInt64(sequence), digits: 8, to: &buffer, at: offset + 28)
        Self.writeHex(UInt64(acknowledgedUpTo), digits: 8, to: &buffer, at: offset + 36)
        Self.writeHex(sentNs, digits: 16, to: &buffer, at: offset + 44)
    }

    /// The first stamp in the text, or nil when there is none.
    static func find(in text: RawSpan) -> Stamp? {
        guard let offset = findOffset(in: text) else { return nil }
        return Stamp(in: text, at: offset)
    }

    static func findOffset(in text: RawSpan) -> Int? {
        var start = 0
        let starts = text.extracting(droppingLast: byteCount - 1)
        while let offset = starts.search(for: UInt8(ascii: "n"), from: start) {
            if Stamp(in: text, at: offset) != nil { return offset }
            start = offset + 1
        }
        return nil
    }

    private static func writeHex(
        _ value: UInt64, digits: Int, to buffer: inout MutableSpan<UInt8>, at offset: Int
    ) {
        var rest = value
        for index in stride(from: digits - 1, through: 0, by: -1) {
            let digit = UInt8(rest & 15)
            buffer[offset + index] = digit < 10 ? 0x30 + digit : 0x57 + digit
            rest >>= 4
        }
    }
}

extension Stamp {
    /// Reads `byteCount` bytes; nil if they are no stamp.
    @inline(__always)
    init?(in bytes: RawSpan, at offset: Int) {
        let text = bytes.extracting(offset..<offset + Self.byteCount)
        guard text.begins(with: Self.mark),
            let run = Self.parseHex(text, at: 4), let event = Self.parseHex(text, at: 12),
            let key = Self.parseHex(text, at: 20), let sequence = Self.parseHex(text, at: 28),
            let acknowledgedUpTo = Self.parseHex(text, at: 36),
            let high = Self.parseHex(text, at: 44),
            let low = Self.parseHex(text, at: 52)
        else { return nil }
        self.init(
            run: run, event: event, key: key, sequence: sequence,
            acknowledgedUpTo: acknowledgedUpTo, sentNs: UInt64(high) << 32 | UInt64(low))
    }

    /// Reads eight hexadecimal digits at once.
    @inline(__always)
    private static func parseHex(_ text: RawSpan, at offset: Int) -> UInt32? {
        let ones: UInt64 = 0x0101_0101_0101_0101
        let word = UInt64(bigEndian: text.integer(at: offset))
        // Letters have bit 6 set, and "a" is 0x61.
        var value: UInt64 = ((word & (15 &* ones)) &+ 9 &* ((word >> 6) & ones)) & (15 &* ones)
        // They were digits if writing the values gives the same bytes.
        let letters: UInt64 = ((value &+ 6 &* ones) >> 4) & ones
        guard value &+ 0x30 &* ones &+ 0x27 &* letters == word else { return nil }
        value = (value | value >> 4) & 0x00FF_00FF_00FF_00FF
        value = (value | value >> 8) & 0x0000_FFFF_0000_FFFF
        return UInt32(truncatingIfNeeded: value | value >> 16)
    }
}
