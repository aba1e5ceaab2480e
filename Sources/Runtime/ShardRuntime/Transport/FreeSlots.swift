import Machine
import Safety

/// The numbers of the slots that no connection has.
///
/// The slot that was freed last is taken first, so that a quiet shard touches few pages.
struct FreeSlots: ~Copyable {
    /// HTTP/2 streams get their slots in runs of this length. So the sockets lie close together,
    /// and the driver's table of them touches few pages.
    static let streamRunSlots = 4096

    /// A stack of the slots that were used and are free again.
    private let released: ImmortalArray<UInt32>
    private var releasedCount = 0
    /// The slots from this one on were never used.
    private var firstUntouched = 0
    /// Unused slots below `firstUntouched`, which are set aside for HTTP/2 streams.
    private var streamRun: Range<Int> = 0..<0

    init(count: Int) throws(SystemError) {
        released = try unsafe ImmortalArray<UInt32>(zeroes: count)
    }

    /// Every slot that was ever taken or set aside.
    var touched: Range<UInt32> { 0..<UInt32(firstUntouched) }

    /// A slot for one more connection, or nil when all are taken.
    mutating func acquire(isStream: Bool) -> UInt32? {
        if releasedCount > 0 {
            releasedCount -= 1
            return released[releasedCount]
        }
        if isStream, streamRun.isEmpty {
            streamRun = firstUntouched..<min(released.count, firstUntouched + Self.streamRunSlots)
            firstUntouched = streamRun.upperBound
        }
        if isStream || firstUntouched == released.count {
            return streamRun.popFirst().map { UInt32($0) }
        }
        firstUntouched += 1
        return UInt32(firstUntouched - 1)
    }

    mutating func release(_ number: UInt32) {
        invariant(releasedCount < firstUntouched, "a connection's slot is freed twice")
        invariant(
            number < firstUntouched && !streamRun.contains(Int(number)),
            "a slot is freed that was never taken")
        released[releasedCount] = number
        releasedCount += 1
    }
}
