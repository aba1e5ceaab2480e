public import Keyspace

/// A message of the strong log, and with it the whole history before that message.
///
/// The sequence alone does not name a history: NATS gives its numbers out again after it has lost
/// the end of a stream.
public struct LogPosition: Equatable, Sendable {
    public var sequence: UInt64
    /// See `Proposal.hash`.
    public var hash: UInt64

    /// The hash of an empty log. It matches any other.
    public static let unknownHash: UInt64 = 0
    public static let start = LogPosition(sequence: 0, hash: unknownHash)

    public init(sequence: UInt64, hash: UInt64) {
        self.sequence = sequence
        self.hash = hash
    }

    /// Whether both can be the same message.
    func matches(_ other: LogPosition) -> Bool {
        sequence == other.sequence
            && (hash == other.hash || hash == Self.unknownHash || other.hash == Self.unknownHash)
    }
}

extension Proposal {
    /// Identifies this proposal and all before it. No two proposals have the same id, so the
    /// entries need not be read. It guards against accidents, and is no signature.
    public var hash: UInt64 {
        var hash = predecessorHash
        for word in [UInt64(id.origin) << 32 | UInt64(id.epoch), id.number] {
            hash = (hash ^ word) &* 0x9E37_79B9_7F4A_7C15
            hash ^= hash >> 29
        }
        return hash == LogPosition.unknownHash ? 1 : hash
    }
}

extension Packer {
    public mutating func put(_ position: LogPosition) {
        put(position.sequence)
        put(position.hash)
    }
}

extension Unpacker {
    public mutating func readLogPosition() -> LogPosition {
        LogPosition(sequence: read(UInt64.self), hash: read(UInt64.self))
    }
}
