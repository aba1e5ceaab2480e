public import Keyspace

/// Up to where all changes are delivered, or stored as pending. After a crash, a scan of the
/// records and tombstones finds those that came later.
///
/// Each node's changes arrive in their own order, and those of a node that was cut off arrive late.
/// So there is a stamp for each origin. An expiry has no stamp of its own: its time is kept, too.
public struct Checkpoint: Equatable, Sendable {
    /// How often deliveries and the checkpoint are stored. The checkpoint follows a change two
    /// periods later.
    public static let periodMs: Int64 = 250
    /// It stands still while no node sends. This is far more than a takeover needs, which is `--ttl`.
    public static let lagMsMax: Int64 = 120_000
    private static let expiries = 256

    private var stamps = [UInt64](repeating: 0, count: expiries + 1)

    public init() {}

    /// The newest record of an ordered table that it covers.
    public var agreedStamp: Stamp { Stamp(rawValue: stamps[Int(Stamp.agreedOrigin)]) }

    public func covers(_ stamp: Stamp, expiry: Stamp? = nil) -> Bool {
        stamp.rawValue <= stamps[Int(stamp.origin)]
            && expiry?.rawValue ?? 0 <= stamps[Self.expiries]
    }

    public mutating func extend(toCover stamp: Stamp, expiry: Stamp? = nil) {
        stamps[Int(stamp.origin)] = max(stamps[Int(stamp.origin)], stamp.rawValue)
        stamps[Self.expiries] = max(stamps[Self.expiries], expiry?.rawValue ?? 0)
    }

    /// Moves towards `seen`, but not beyond `floor`: the shards may still report later changes.
    public mutating func advance(to seen: Checkpoint, upTo floor: Stamp) {
        stamps = zip(stamps, seen.stamps).map { max($0, min($1, floor.rawValue)) }
    }

    public func maximum(with other: Checkpoint) -> Checkpoint {
        var joined = self
        joined.stamps = zip(stamps, other.stamps).map(max)
        return joined
    }

    public func minimum(with other: Checkpoint) -> Checkpoint {
        var limited = self
        limited.stamps = zip(stamps, other.stamps).map(min)
        return limited
    }

    /// Covers nothing from this time on.
    public func limited(beforeMs: Int64) -> Checkpoint {
        var limited = Checkpoint()
        limited.advance(
            to: self, upTo: Stamp(milliseconds: max(0, beforeMs - 1), counter: 0, origin: 0))
        return limited
    }

    public var encoded: [UInt8] {
        var packer = Packer.forHookRecord()
        packer.put(varint: stamps.count { $0 != 0 })
        for (origin, stamp) in stamps.enumerated() where stamp != 0 {
            packer.put(varint: origin)
            packer.put(varint: stamp)
        }
        return packer.bytes
    }

    /// What can't be read covers nothing.
    public init(encoded: [UInt8]) {
        var reader = Unpacker(hookRecord: encoded)
        for _ in 0..<reader.readVarintCount() {
            let (origin, stamp): (Int, UInt64) = (reader.readVarint(), reader.readVarint())
            if stamps.indices.contains(origin) { stamps[origin] = stamp }
        }
    }
}
