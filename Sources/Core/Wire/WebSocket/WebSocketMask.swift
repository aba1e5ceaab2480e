/// The mask that a client applies to its payloads (RFC 6455 5.3).
public struct WebSocketMask: Equatable, Sendable, BitwiseCopyable {
    /// The four bytes as they are in memory.
    private var key: UInt32

    public init(key: UInt32) { self.key = key }

    /// Unmasks `count` bytes in place, eight at a time. Then rotates the key for the next bytes of
    /// the payload.
    public mutating func unmask(_ start: UnsafeMutableRawPointer, count: Int) {
        let wide = UInt64(key) << 32 | UInt64(key)
        var at = 0
        while at &+ 8 <= count {
            let word = unsafe start.loadUnaligned(fromByteOffset: at, as: UInt64.self)
            unsafe start.storeBytes(of: word ^ wide, toByteOffset: at, as: UInt64.self)
            at &+= 8
        }
        while at < count {
            let byte = unsafe start.load(fromByteOffset: at, as: UInt8.self)
            let mask = UInt8(truncatingIfNeeded: key &>> UInt32(8 &* (at & 3)))
            unsafe start.storeBytes(of: byte ^ mask, toByteOffset: at, as: UInt8.self)
            at &+= 1
        }
        let rotation = UInt32(8 &* (count & 3))
        if rotation > 0 { key = key &>> rotation | key &<< (32 &- rotation) }
    }
}
