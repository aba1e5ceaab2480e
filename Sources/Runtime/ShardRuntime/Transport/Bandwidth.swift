import Synchronization

/// The link that `--bandwidth` describes. All shards charge what they send to it.
///
/// It is a leaky bucket, kept as the time at which the link will have sent everything. A second
/// bucket, with half the rate, limits the short sends that wait for nothing.
package final class Bandwidth: Sendable {
    /// A send up to this length is short, and no send is cut into shorter parts: three packets.
    package static let shortBytesMax = 4096
    /// The rest is for acknowledgements, retransmissions and other programs.
    private static let usedPercent = 96.0
    /// Ethernet, IPv6 and TCP with timestamps. IPv4 needs 20 bytes less.
    private static let headerBytes = 86
    private static let packetDataBytes = 1428
    /// How far the node may be ahead of the link. A shard sleeps for whole milliseconds, and the
    /// link must not run empty meanwhile.
    private static let aheadNs: UInt64 = 2_000_000
    /// TLS handshakes are charged, but never wait. This limits the debt after a storm of them.
    private static let debtQuantaMax = 100
    private static let burstQuanta = 2

    package let bytesPerS: Int
    /// What the link sends in a millisecond, or one short send.
    package let quantumBytes: Int
    private let nsPerByte: Double
    private let idleAtNs = Atomic<UInt64>(0)
    private let shortIdleAtNs = Atomic<UInt64>(0)
    private let sent = Atomic<UInt64>(0)
    private let drainNs: UInt64
    private let drainedAtNs = Atomic<UInt64>(0)

    /// `drainMs` is how long a drain waits for streams that it has ended.
    package init(bitsPerS: Int, drainMs: UInt64) {
        drainNs = drainMs * 1_000_000
        bytesPerS = bitsPerS / 8
        nsPerByte = 1e9 / (Double(bytesPerS) * Self.usedPercent / 100)
        quantumBytes = max(Self.shortBytesMax, Int(1e6 / nsPerByte))
    }

    var sentBytes: UInt64 { sent.load(ordering: .relaxed) }

    /// What a send of `count` bytes takes on the link.
    package static func wireBytes(forPayload count: Int) -> Int {
        count + (count + packetDataBytes - 1) / packetDataBytes * headerBytes
    }

    /// Returns when the sender may have its next quantum. Each shard waits for its own bytes, which
    /// are behind those of the others. So the shards take turns.
    func chargeSend(_ wireBytes: Int, atNs nowNs: UInt64) -> UInt64 {
        sent.add(UInt64(wireBytes), ordering: .relaxed)
        return max(addToBucket(idleAtNs, bytes: wireBytes, atNs: nowNs), Self.aheadNs)
            - Self.aheadNs
    }

    /// What the link would miss if nobody sent more now.
    func unusedBytes(atNs nowNs: UInt64) -> Int {
        max(0, Int(Double(Self.aheadNs) / nsPerByte) - backlogBytes(atNs: nowNs))
    }

    /// What the link has yet to send.
    func backlogBytes(atNs nowNs: UInt64) -> Int {
        Int(Double(max(idleAtNs.load(ordering: .relaxed), nowNs) - nowNs) / nsPerByte)
    }

    /// Whether a short send may leave at once. The caller then calls `chargeShortSend` too.
    package func admitsShortSend(atNs nowNs: UInt64) -> Bool {
        shortIdleAtNs.load(ordering: .relaxed) < nowNs
            + transmitNs(bytes: 2 * Self.burstQuanta * quantumBytes)
    }

    package func chargeShortSend(_ wireBytes: Int, atNs nowNs: UInt64) {
        _ = addToBucket(shortIdleAtNs, bytes: 2 * wireBytes, atNs: nowNs)
    }

    /// Whether a stream's last events fit into half of a drain, behind those of other streams.
    package func tryReserveForDrain(_ bytes: Int, atNs nowNs: UInt64) -> Bool {
        let startNs = drainedAtNs.max(nowNs, ordering: .relaxed).newValue
        guard startNs + transmitNs(bytes: bytes) <= nowNs + drainNs / 2 else { return false }
        drainedAtNs.add(transmitNs(bytes: bytes), ordering: .relaxed)
        return true
    }

    /// The time that the link needs for `bytes`.
    package func transmitNs(bytes: Int) -> UInt64 { UInt64(Double(bytes) * nsPerByte) }

    /// Returns when the bucket will be empty.
    private func addToBucket(_ bucket: borrowing Atomic<UInt64>, bytes: Int, atNs nowNs: UInt64)
        -> UInt64
    {
        bucket.max(nowNs, ordering: .relaxed)
        bucket.min(nowNs + transmitNs(bytes: Self.debtQuantaMax * quantumBytes), ordering: .relaxed)
        return bucket.add(transmitNs(bytes: bytes), ordering: .relaxed).newValue
    }
}
