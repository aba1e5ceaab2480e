public import Keyspace

/// Identifies a message of the strong log, and with it the whole history before that message. It
/// plays the part of an index and a term in Raft.
///
/// The sequence alone is not enough, because NATS uses the same sequences again after it has lost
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
    /// Identifies this proposal and all before it. Ids are unique, so it is enough to hash the id
    /// and the predecessor's hash, without the entries. It detects accidents, but not forgery.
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
