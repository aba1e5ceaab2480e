import Invariant

/// The keys under which clients keep their sessions, so that a client that comes back is spared
/// most of the handshake.
///
/// The node remembers nothing for it: a ticket holds the session, encrypted. An attacker who learns
/// a key can read every session that was resumed under it, so keys are replaced often and
/// forgotten. The key before the present one still opens tickets, and such a client gets a new one.
public struct TicketKeys: Sendable {
    /// A name, an AES-256 key and an HMAC key.
    public static let randomBytesCount = 16 + 32 + 32

    let present: [UInt8]
    let previous: [UInt8]?

    public init(random: [UInt8]) {
        invariant(random.count == Self.randomBytesCount, "ticket keys of another length")
        present = random
        previous = nil
    }

    private init(present: [UInt8], previous: [UInt8]) {
        self.present = present
        self.previous = previous
    }

    public func renewed(random: [UInt8]) -> TicketKeys {
        invariant(random.count == Self.randomBytesCount, "ticket keys of another length")
        return TicketKeys(present: random, previous: present)
    }
}
