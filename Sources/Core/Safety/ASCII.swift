extension UInt8 {
    /// Whether this is an ASCII letter, a digit, or one of `others`.
    @inlinable
    public func isAlphanumeric(or others: String) -> Bool {
        (self | 0x20) &- 0x61 < 26 || self &- 0x30 < 10 || others.utf8.contains(self)
    }

    /// This byte as a URL spells it: `%2F`.
    public var percentEncoded: [UInt8] {
        [0x25] + [self >> 4, self & 15].map { $0 < 10 ? 0x30 + $0 : 0x37 + $0 }
    }
}
