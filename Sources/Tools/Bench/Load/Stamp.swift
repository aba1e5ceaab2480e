import Glibc

/// A marker in each published value. It tells a listener which event this is, how old it is, and
/// whether it belongs to this run.
///
/// A stamp is fixed-width text that needs no JSON escapes. So a search finds it in any envelope
/// that a server puts around a value, and it can be written into a prepared request in place.
struct Stamp: Equatable {
    /// `ntb1`, five numbers of eight hexadecimal digits, one of sixteen.
    static let byteCount = 4 + 5 * 8 + 16

    /// Distinguishes this run's events from values that an earlier run left in the server.
    var run: UInt32
    /// Counts all events of a run.
    var event: UInt32
    var key: UInt32
    /// Counts the events of one key, from 1.
    var sequence: UInt32
    /// All events of the key up to this number were acknowledged before this event was sent, so it
    /// must arrive after them. Concurrent writes have no order.
    var settled: UInt32
    /// The scheduled send time, on this machine's monotonic clock.
    var sentNs: UInt64

    func write(to place: UnsafeMutablePointer<UInt8>) {
        unsafe memcpy(place, "ntb1", 4)
        unsafe Self.writeHex(UInt64(run), digits: 8, to: place + 4)
        unsafe Self.writeHex(UInt64(event), digits: 8, to: place + 12)
        unsafe Self.writeHex(UInt64(key), digits: 8, to: place + 20)
        unsafe Self.writeHex(UInt64(sequence), digits: 8, to: place + 28)
        unsafe Self.writeHex(UInt64(settled), digits: 8, to: place + 36)
        unsafe Self.writeHex(sentNs, digits: 16, to: place + 44)
    }

    /// The first stamp in the text, or nil when there is none.
    static func find(in text: UnsafePointer<UInt8>, _ count: Int) -> Stamp? {
        unsafe place(in: text, count).flatMap { unsafe Stamp(at: text + $0) }
    }

    static func place(in text: UnsafePointer<UInt8>, _ count: Int) -> Int? {
        var start = 0
        while start + byteCount <= count {
            guard
                let found = unsafe memchr(
                    text + start, Int32(UInt8(ascii: "n")), count - byteCount - start + 1)
            else { return nil }
            let place = unsafe found - UnsafeMutableRawPointer(mutating: text)
            if unsafe Stamp(at: text + place) != nil { return place }
            start = place + 1
        }
        return nil
    }

    private static func writeHex(
        _ value: UInt64, digits: Int, to place: UnsafeMutablePointer<UInt8>
    ) {
        var rest = value
        for index in stride(from: digits - 1, through: 0, by: -1) {
            let digit = UInt8(rest & 15)
            unsafe place[index] = digit < 10 ? 0x30 + digit : 0x57 + digit
            rest >>= 4
        }
    }
}

extension Stamp {
    /// Reads `byteCount` bytes; nil if they are no stamp.
    @inline(__always)
    init?(at text: UnsafePointer<UInt8>) {
        guard unsafe memcmp(text, "ntb1", 4) == 0,
            let run = unsafe Self.hex(text + 4), let event = unsafe Self.hex(text + 12),
            let key = unsafe Self.hex(text + 20), let sequence = unsafe Self.hex(text + 28),
            let settled = unsafe Self.hex(text + 36), let high = unsafe Self.hex(text + 44),
            let low = unsafe Self.hex(text + 52)
        else { return nil }
        self.init(
            run: run, event: event, key: key, sequence: sequence, settled: settled,
            sentNs: UInt64(high) << 32 | UInt64(low))
    }

    /// Reads eight hexadecimal digits at once.
    @inline(__always)
    private static func hex(_ text: UnsafePointer<UInt8>) -> UInt32? {
        let ones: UInt64 = 0x0101_0101_0101_0101
        let word = unsafe UInt64(bigEndian: UnsafeRawPointer(text).loadUnaligned(as: UInt64.self))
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
