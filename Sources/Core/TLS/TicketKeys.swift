import Safety

/// The keys that encrypt session tickets. A returning client skips most of the handshake.
///
/// The node keeps no session state: a ticket holds the encrypted session. An attacker who learns a
/// key can read every session that was resumed under it, so keys are rotated often and discarded.
/// Tickets under the previous key are still accepted, and are renewed.
public struct TicketKeys: Sendable {
    /// A name, an AES-256 key and an HMAC key.
    public static let randomBytesCount = 16 + 32 + 32

    let current: [UInt8]
    let previous: [UInt8]?

    public init(random: [UInt8]) {
        invariant(random.count == Self.randomBytesCount, "ticket keys of another length")
        current = random
        previous = nil
    }

    private init(current: [UInt8], previous: [UInt8]) {
        self.current = current
        self.previous = previous
    }

    public func rotated(random: [UInt8]) -> TicketKeys {
        invariant(random.count == Self.randomBytesCount, "ticket keys of another length")
        return TicketKeys(current: random, previous: current)
    }
}
