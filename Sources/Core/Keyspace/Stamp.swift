/// The order of a write among all writes of all nodes: 44 bits of milliseconds, 12 bits of
/// counter, 8 bits that tell origins apart.
///
/// Comparing two stamps compares time, then the counter, then the origin; two nodes never make
/// the same stamp as long as their origins differ. 44 bits of milliseconds last until the year
/// 2527.
public struct Stamp: RawRepresentable, Comparable, Sendable, BitwiseCopyable {
    public var rawValue: UInt64

    @inlinable public init(rawValue: UInt64) { self.rawValue = rawValue }

    @inlinable public init(milliseconds: Int64, counter: UInt16, origin: UInt8) {
        let time = UInt64(max(0, min(milliseconds, Stamp.millisecondsMax)))
        rawValue = time << 20 | UInt64(counter & 0xFFF) << 8 | UInt64(origin)
    }

    public static let millisecondsMax: Int64 = 1 << 44 - 1

    @inlinable public var milliseconds: Int64 { Int64(rawValue >> 20) }
    @inlinable public var counter: UInt16 { UInt16(rawValue >> 8 & 0xFFF) }
    @inlinable public var origin: UInt8 { UInt8(truncatingIfNeeded: rawValue) }

    @inlinable public static func < (one: Stamp, other: Stamp) -> Bool {
        one.rawValue < other.rawValue
    }
}

/// Which of two writes of a key wins. See docs/internals/decisions/0065.
extension Stamp {
    /// The origin of the writes that a majority has agreed on in an ordered table. No member has
    /// this number: the strong log gives those writes their stamps, whoever drafts them.
    @inlinable public static var agreedOrigin: UInt8 { .max }

    @inlinable public var isAgreed: Bool { origin == Stamp.agreedOrigin }

    /// Whether a member of a cluster has made the write by itself. A single node has the origin 0.
    @inlinable public var isPlain: Bool { origin != 0 && !isAgreed }

    /// The later write wins, except that a plain write never replaces an agreed one: its node had
    /// not heard yet that the table is ordered.
    @inlinable public func replaces(_ other: Stamp) -> Bool {
        if isAgreed, other.isPlain { return true }
        if isPlain, other.isAgreed { return false }
        return self > other
    }
}

/// A hybrid logical clock. It follows the time passed to it, never goes back, and gives each write
/// of its shard a unique stamp.
///
/// When the machine's clock steps back, stamps go on from where they were, one counter step at a
/// time; 4,096 steps borrow a millisecond from the future. When it steps far ahead and back again,
/// the stamps stay ahead: order matters more than accurate time.
public struct HybridClock: Sendable {
    public private(set) var last: Stamp
    public let origin: UInt8

    /// How far ahead of our own clock a peer's stamp may be before we refuse to follow it. Clocks
    /// kept by NTP differ by milliseconds; a minute is a broken clock, and following it would
    /// let one bad node drag the whole cluster's time along.
    public static let driftMaxMs: Int64 = 60_000

    public init(origin: UInt8, last: Stamp = Stamp(rawValue: 0)) {
        self.origin = origin
        self.last = last
    }

    /// The stamp of a write made now; greater than every stamp given or restored before.
    @inline(__always)
    public mutating func next(at now: Int64) -> Stamp {
        let physical = Stamp(milliseconds: now, counter: 0, origin: origin)
        let after = (last.rawValue >> 8 &+ 1) << 8 | UInt64(origin)
        last = Stamp(rawValue: max(physical.rawValue, after))
        return last
    }

    /// Advances the clock to a stamp, however far ahead it is.
    public mutating func advance(to stamp: Stamp) { last = max(last, stamp) }
}
