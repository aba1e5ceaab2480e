/// Where a SCAN of a spread table continues: a node, and that node's own cursor.
public struct SpreadCursor: Equatable, Sendable {
    /// A `ScanCursor` has 34 bits.
    private static let innerBits: UInt64 = 34

    /// The origin of the node; 0 at the start and at the end.
    public var node: UInt8
    public var inner: UInt64
    /// Tells whether the same nodes still answer for the same groups.
    private let primariesHash: UInt16

    /// `primaries` has the node that answers for each group. If the cursor was made with others, the
    /// scan starts again: SCAN may repeat keys, but must not miss one.
    public init?(_ argument: RawSpan, primaries: [UInt8]) {
        guard let number = ScanCursor.parseUnsigned(argument) else { return nil }
        let hash = primaries.reduce(UInt32(0x811C_9DC5)) { ($0 ^ UInt32($1)) &* 0x100_0193 }
        primariesHash = UInt16(truncatingIfNeeded: hash ^ hash >> 16)
        node = UInt8(truncatingIfNeeded: number >> Self.innerBits)
        inner = number & (1 << Self.innerBits - 1)
        if number >> (Self.innerBits + 8) != primariesHash || !primaries.contains(node) {
            node = primaries.min() ?? 0
            inner = 0
        }
    }

    /// Moves to the cursor that the node has returned.
    public mutating func advance(to next: UInt64, primaries: [UInt8]) {
        inner = next
        if next == 0 { node = primaries.filter { $0 > node }.min() ?? 0 }
    }

    public var number: UInt64 {
        node == 0 ? 0 : (UInt64(primariesHash) << 8 | UInt64(node)) << Self.innerBits | inner
    }
}
