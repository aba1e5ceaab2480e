/// Limits how many bytes of long sends a driver starts in one turn.
///
/// The kernel allocates and fills a socket's buffer during the send. If a turn sent long values to
/// hundreds of sockets, every short reply would wait for all of them. So long sends beyond the limit
/// wait here, in order, and short sends pass them.
struct LongSends: ~Copyable {
    /// A send of at most one block never waits.
    static let shortBytesMax = BlockPool.blockBytes
    /// About half a millisecond in the kernel, if it must take fresh pages. The last send of a turn
    /// may exceed this.
    static let bytesPerTurn = 256 * 1024

    private var waiting: IndexQueue
    private var bytesLeft = Self.bytesPerTurn

    init(socketsMax: Int) throws(SystemError) {
        waiting = try IndexQueue(capacity: socketsMax)
    }

    var isEmpty: Bool { waiting.count == 0 }

    /// Whether the endpoint's new send may start now. If not, `nextPostponed` returns its index
    /// later.
    @inline(__always)
    mutating func admitOrPostpone(_ index: UInt32, _ endpoint: UnsafeMutablePointer<Endpoint>)
        -> Bool
    {
        let count = unsafe endpoint.pointee.sendCount
        guard count > Self.shortBytesMax else { return true }
        if isEmpty, bytesLeft > 0 {
            bytesLeft -= count
            return true
        }
        // The slot's previous socket may have left the index in the queue.
        if unsafe !endpoint.pointee.flags.contains(.queuedToSend) { waiting.append(index) }
        unsafe endpoint.pointee.flags.formUnion([.postponed, .queuedToSend])
        return false
    }

    /// The next postponed send that this turn has budget for.
    @inline(__always)
    mutating func nextPostponed(in endpoints: UnsafeMutablePointer<Endpoint>) -> UInt32? {
        while !isEmpty, bytesLeft > 0, let index = waiting.popFirst() {
            let endpoint = unsafe endpoints + Int(index)
            let flags = unsafe endpoint.pointee.flags
            unsafe endpoint.pointee.flags.subtract([.postponed, .queuedToSend])
            guard flags.intersection([.postponed, .closing]) == .postponed else { continue }
            bytesLeft -= unsafe endpoint.pointee.sendCount
            return index
        }
        return nil
    }

    mutating func beginTurn() { bytesLeft = Self.bytesPerTurn }
}
