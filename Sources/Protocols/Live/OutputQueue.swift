import Buffers
package import Safety
import Wire

package typealias PieceID = SlotID<Piece>

/// A part of a frame that a stream has to send.
package struct Piece {
    package let frame: Frame
    private let end: UInt32
    fileprivate var start: UInt32
    fileprivate var next = PieceID.null
    /// In a stream's first piece: its last one.
    fileprivate var last = PieceID.null
    /// The next piece belongs to the same message, so nothing may be sent between the two.
    let joinsNext: Bool

    package init(_ frame: Frame, _ range: Range<Int>, joinsNext: Bool = false) {
        invariant(range.upperBound <= frame.count, "a piece lies outside its frame")
        self.frame = frame
        start = UInt32(range.lowerBound)
        end = UInt32(range.upperBound)
        self.joinsNext = joinsNext
    }

    /// The unsent bytes.
    package var range: Range<Int> { Int(start)..<Int(end) }

    fileprivate func write(into writer: inout ByteWriter) {
        let source = frame
        writer.write(source.bytes.extracting(range))
    }

    fileprivate consuming func recycleFrame() { Frame.recycle((consume self).frame) }
}

/// What one stream has yet to send. Its pieces lie in the shard's `Pieces`.
package struct OutputQueue {
    fileprivate struct Flags: OptionSet, BitwiseCopyable {
        let rawValue: UInt8

        static let isSending = Flags(rawValue: 1 << 0)
        static let isMidMessage = Flags(rawValue: 1 << 1)
        static let isUnterminated = Flags(rawValue: 1 << 2)
        static let hasOverflowed = Flags(rawValue: 1 << 3)
    }

    fileprivate var first = PieceID.null
    package fileprivate(set) var heldBytes: UInt32 = 0
    fileprivate var flags: Flags = []

    package init() {}

    package var isEmpty: Bool { first == .null }
    /// The send in flight covers the first piece.
    var isSending: Bool { flags.contains(.isSending) }
    /// A message is partly sent, so its rest must follow directly.
    package var isMidMessage: Bool { flags.contains(.isMidMessage) }
    /// The last message has no end yet, because its id may still follow.
    var isUnterminated: Bool { flags.contains(.isUnterminated) }
    /// A piece found no room. Nothing more may be sent, and the next flush closes the connection.
    package var hasOverflowed: Bool { flags.contains(.hasOverflowed) }

    mutating func leaveMessageOpen() { flags.insert(.isUnterminated) }

    /// The caller sends the end of the open message.
    mutating func terminateMessage() { flags.remove(.isUnterminated) }

    mutating func beginSend() { flags.insert(.isSending) }
}

/// The pieces of all streams of a shard. Subscribers that get the same bytes share their frames.
///
/// Small pieces that wait are combined before they are sent: copying 32 KiB costs less than a second
/// system call.
package struct Pieces: ~Copyable {
    /// Pieces up to `coalescedBytesMax` are combined until they reach `batchBytesMax`.
    static let coalescedBytesMax = 4 * 1024
    /// With its head, such a frame takes 32 KiB.
    static let batchBytesMax = 32 * 1024 - 256
    /// Only a stream with little to send takes a long event, so that is among its first pieces.
    private static let countedPiecesMax = 32

    private var slab: Slab<Piece>

    package init(countMax: Int) { slab = Slab(countMax: countMax) }

    var count: Int { slab.count }
    var countMax: Int { slab.countMax }

    @inline(__always)
    package mutating func append(_ piece: consuming Piece, to queue: inout OutputQueue) {
        let count = UInt32(piece.range.count)
        guard let id = slab.insert(piece) else { return queue.flags.formUnion(.hasOverflowed) }
        if let last = last(of: queue) { slab[last].next = id } else { queue.first = id }
        slab[queue.first].last = id
        queue.heldBytes += count
    }

    @inline(__always)
    package func last(of queue: OutputQueue) -> PieceID? {
        queue.isEmpty ? nil : slab[queue.first].last
    }

    /// The unsent bytes of the first piece. It keeps its frame until `didSend`, or until the driver
    /// has closed the socket.
    @inline(__always)
    func firstBytes(of queue: OutputQueue) -> UnsafePointer<UInt8> {
        unsafe slab[queue.first].frame.address(at: Int(slab[queue.first].start))
    }

    @inline(__always)
    package func firstCount(of queue: OutputQueue) -> Int { slab[queue.first].range.count }

    /// Removes the sent bytes from the first piece.
    @inline(__always)
    package mutating func didSend(_ count: UInt32, of queue: inout OutputQueue) {
        invariant(count <= queue.heldBytes, "a stream has sent more than it held")
        queue.flags.subtract([.isSending, .isMidMessage])
        queue.heldBytes -= count
        slab[queue.first].start += count
        let hasRest = !slab[queue.first].range.isEmpty
        if hasRest || slab[queue.first].joinsNext { queue.flags.formUnion(.isMidMessage) }
        if !hasRest { removeFirst(of: &queue) }
    }

    package mutating func removeAll(of queue: inout OutputQueue) {
        while !queue.isEmpty { removeFirst(of: &queue) }
        queue.heldBytes = 0
    }

    private mutating func removeFirst(of queue: inout OutputQueue) {
        let piece = slab.remove(queue.first)
        queue.first = piece.next
        if piece.next != .null { slab[piece.next].last = piece.last }
        piece.recycleFrame()
    }

    /// Copies a run of small pieces into one piece. The run begins after `before`, or at the front
    /// if that is nil. `mayCopy` gets the run's size in bytes, and can refuse.
    @inline(__always)
    package mutating func coalesce(
        _ queue: OutputQueue, after before: PieceID?, in frames: Immortal<FramePool>,
        mayCopy: (Int) -> Bool
    ) {
        let first = before.map { slab[$0].next } ?? queue.first
        var count = 0
        var total = 0
        var rest = first
        while rest != .null {
            let size = slab[rest].range.count
            guard size <= Self.coalescedBytesMax, total + size <= Self.batchBytesMax else { break }
            count += 1
            total += size
            rest = slab[rest].next
        }
        guard count > 1, mayCopy(total) else { return }
        let last = rest == .null ? first : slab[queue.first].last
        var joinsNext = false
        let frame = Frame.make(in: frames, capacity: total) { writer in
            var next = first
            while next != rest {
                let piece = next == first ? slab[next] : slab.remove(next)
                piece.write(into: &writer)
                joinsNext = piece.joinsNext
                next = piece.next
                piece.recycleFrame()
            }
        }
        exchange(&slab[first], with: Piece(frame, 0..<total, joinsNext: joinsNext)).recycleFrame()
        slab[first].next = rest
        slab[queue.first].last = last
    }

    /// All of a queue's output that follows `before`; nil if that is not one piece.
    @inline(__always)
    package func onlyPiece(of queue: OutputQueue, after before: PieceID?) -> Piece? {
        let first = before.map { slab[$0].next } ?? queue.first
        return first == last(of: queue) ? slab[first] : nil
    }

    func countBuffers(of queue: OutputQueue, for connection: UInt32, into count: inout BufferCount)
    {
        var unsent = Int(queue.heldBytes)
        var next = queue.first
        for _ in 0..<Self.countedPiecesMax where next != .null {
            if let long = slab[next].frame.shared {
                count.add(long, to: connection)
                unsent -= slab[next].range.count
            }
            next = slab[next].next
        }
        count.add(eventBytes: unsent, to: connection)
    }
}
