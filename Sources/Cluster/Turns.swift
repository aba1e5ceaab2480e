/// Lets nodes take turns at appending to one subject.
///
/// The node that appended last learns of that first, so under load it would win every race. A node that
/// has lost one tells the others since which sequence it waits, and the longest wait goes first. Safety
/// does not depend on this.
public struct Turns: Sendable {
    /// How long a node can hold up the others, for example because it has died.
    public static let claimMs: Int64 = 100

    private var claims: [Origin: (since: UInt64, endMs: Int64)] = [:]
    private var lastAppended: [Origin: UInt64] = [:]

    public init() {}

    public mutating func claimed(by origin: Origin, since: UInt64, at now: Int64) {
        // A claim can arrive after the append that it was made for.
        if since >= lastAppended[origin] ?? 0 { claims[origin] = (since, now + Self.claimMs) }
    }

    public mutating func appended(by origin: Origin, sequence: UInt64) {
        lastAppended[origin] = max(sequence, lastAppended[origin] ?? 0)
        if let claim = claims[origin], claim.since < sequence { claims[origin] = nil }
    }

    public func isTurn(of origin: Origin, since: UInt64, at now: Int64) -> Bool {
        !claims.contains { now < $1.endMs && ($1.since, $0) < (since, origin) }
    }
}
