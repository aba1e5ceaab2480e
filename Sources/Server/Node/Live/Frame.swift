import Safety
import Storage
import Buffers
import Keyspace
import Machine
import Wire

/// One event on its way to a shard's subscribers. It is reference-counted, and immutable once its
/// prefix is written.
///
/// The head is followed by the event's bytes: its key, room for the prefix, and the data line as a
/// stream sends it. The prefix is known only when the event's turn comes. All streams that send the
/// same bytes share this frame.
///
/// ```
/// key │ … chunk head · lagged · id line │ data: {…}⏎⏎ │ chunk end
///       ▲ chunkStart  ▲ textStart            ▲ dataStart   ▲ dataEnd
/// ```
@safe struct Frame {
    /// The room before the data: a chunk's head, `lagged`, and an id with one position.
    static let roomBefore = 160

    var references: UInt32 = 1
    var sizeClass: UInt8
    var kind = Change.Kind.updated
    /// The shard that published the event.
    var from: UInt16 = 0
    var keyCount: UInt16 = 0
    /// See `RecentChanges.Entry.isMessage`.
    var isMessage = false
    var table: TableNumber = 0
    var owner = RecordOwner.anonymous
    /// How many earlier, unsent events of the same key were conflated into this one.
    var skipped: UInt32 = 0
    var seq: UInt64 = 0
    var hash: UInt64 = 0
    var atNs: UInt64 = 0
    var chunkStart: UInt32 = 0
    var textStart: UInt32 = 0
    var dataStart: UInt32 = 0
    var dataEnd: UInt32 = 0
    var byteCount: Int
    /// The same event as a WebSocket message, made when it is first needed.
    var message: UnsafeMutablePointer<Frame>? = nil
    /// The same from a `StreamTranslator`. Its `seq` names the one client that does not get it.
    var translation: UnsafeMutablePointer<Frame>? = nil
    /// A reference to `SharedBytes`. If set, they are sent instead of the bytes that follow this
    /// head.
    var outside: UnsafeMutableRawPointer? = nil
}

typealias PieceID = SlotID<Piece>

/// A part of a frame that a stream has to send.
@safe struct Piece: BitwiseCopyable {
    var next: PieceID
    var start: UInt32
    var end: UInt32
    /// In a stream's first piece: its last one.
    var last = PieceID.null
    let frame: UnsafeMutablePointer<Frame>
    /// The next `Piece` belongs to the same message, so nothing may be sent between the two.
    var joinsNext = false
}

/// Memory for frames, in sizes of powers of two, so that a stream of events allocates nothing.
@safe struct FramePool: ~Copyable {
    private static let classes = 10
    private static let smallestBits = 8
    /// Per size class: the most memory kept in free frames, and the amount kept even if it stays
    /// unused.
    private static let keptBytesMax = 512 << 10
    private static let warmBytesMax = 4 << 10
    private static let unpooled: UInt8 = 255

    private var free: InlineArray<10, UnsafeMutableRawPointer?> = unsafe .init(repeating: nil)
    private var freeCounts: InlineArray<10, Int> = .init(repeating: 0)
    /// The lowest number of free frames per size class since the last check. That many were not
    /// needed.
    private var fewest: InlineArray<10, Int> = .init(repeating: 0)
    /// One bit for each size class whose free frames exceed `warmBytesMax`.
    private var warmClasses: UInt16 = 0
    /// The memory of all frames in use.
    private(set) var bytesInUse = 0

    static let headBytes = (MemoryLayout<Frame>.size + 7) & ~7

    @unsafe static func bytes(_ frame: UnsafeMutablePointer<Frame>) -> UnsafeMutablePointer<UInt8> {
        unsafe (UnsafeMutableRawPointer(frame) + headBytes).assumingMemoryBound(to: UInt8.self)
    }

    /// The start of the bytes that a stream sends from this frame.
    @unsafe static func sentBytes(_ frame: UnsafeMutablePointer<Frame>) -> UnsafePointer<UInt8> {
        guard let outside = unsafe frame.pointee.outside else {
            return unsafe UnsafePointer(bytes(frame))
        }
        return unsafe SharedBytes.at(outside).bytes.baseAddress.unsafelyUnwrapped
            .assumingMemoryBound(to: UInt8.self)
    }

    /// Makes a frame that refers to shared bytes instead of containing them.
    mutating func make(of bytes: SharedBytes) -> UnsafeMutablePointer<Frame> {
        let frame = unsafe make(0)
        unsafe frame.pointee.outside = unsafe bytes.retained
        return unsafe frame
    }

    /// A frame with room for `byteCount` bytes after its head. The caller has the first reference.
    mutating func make(_ byteCount: Int) -> UnsafeMutablePointer<Frame> {
        let wanted = byteCount + Self.headBytes
        let bits = max(
            Self.smallestBits, Int.bitWidth - (wanted - 1).leadingZeroBitCount)
        let sizeClass = bits - Self.smallestBits
        let memory: UnsafeMutableRawPointer
        var total = wanted
        if sizeClass < Self.classes {
            total = 1 << bits
            if let kept = unsafe free[sizeClass] {
                unsafe free[sizeClass] = unsafe kept.load(as: UnsafeMutableRawPointer?.self)
                freeCounts[sizeClass] -= 1
                fewest[sizeClass] = min(fewest[sizeClass], freeCounts[sizeClass])
                unsafe memory = unsafe kept
            } else {
                unsafe memory = .allocate(byteCount: total, alignment: 16)
            }
        } else {
            unsafe memory = .allocate(byteCount: total, alignment: 16)
        }
        bytesInUse += total
        let frame = unsafe memory.bindMemory(to: Frame.self, capacity: 1)
        let mark = sizeClass < Self.classes ? UInt8(sizeClass) : Self.unpooled
        unsafe frame.initialize(to: Frame(sizeClass: mark, byteCount: total))
        return unsafe frame
    }

    @inline(__always)
    mutating func release(_ frame: UnsafeMutablePointer<Frame>) {
        unsafe frame.pointee.references -= 1
        if unsafe frame.pointee.references == 0 { unsafe drop(frame) }
    }

    private mutating func drop(_ frame: UnsafeMutablePointer<Frame>) {
        if let message = unsafe frame.pointee.message { unsafe release(message) }
        if let message = unsafe frame.pointee.translation { unsafe release(message) }
        if let outside = unsafe frame.pointee.outside { _ = unsafe SharedBytes.taken(outside) }
        let sizeClass = unsafe frame.pointee.sizeClass
        let total = unsafe frame.pointee.byteCount
        bytesInUse -= total
        let memory = UnsafeMutableRawPointer(frame)
        let kind = Int(sizeClass)
        guard sizeClass != Self.unpooled, (freeCounts[kind] + 1) * total <= Self.keptBytesMax
        else { return unsafe memory.deallocate() }
        unsafe memory.storeBytes(of: free[kind], as: UnsafeMutableRawPointer?.self)
        unsafe free[kind] = unsafe memory
        freeCounts[kind] += 1
        if freeCounts[kind] > Self.warmCount(kind) { warmClasses |= 1 << UInt16(kind) }
    }

    private static func warmCount(_ sizeClass: Int) -> Int {
        max(1, warmBytesMax >> (smallestBits + sizeClass))
    }

    /// Whether a burst of events has left surplus free frames.
    var mayGiveBack: Bool { warmClasses != 0 }

    /// Frees the frames that were not used since the last call, at most `most` of them. `freed`
    /// counts them. True: there are more.
    mutating func giveBack(most: Int, freed: inout Int) -> Bool {
        var left = most
        for kind in 0..<Self.classes where warmClasses & 1 << UInt16(kind) != 0 {
            let warm = Self.warmCount(kind)
            while fewest[kind] > 0, freeCounts[kind] > warm {
                guard left > 0, let frame = unsafe free[kind] else { return true }
                unsafe free[kind] = unsafe frame.load(as: UnsafeMutableRawPointer?.self)
                unsafe frame.deallocate()
                freeCounts[kind] -= 1
                fewest[kind] -= 1
                freed += 1
                left -= 1
            }
            fewest[kind] = freeCounts[kind]
            if freeCounts[kind] <= warm { warmClasses &= ~(1 << UInt16(kind)) }
        }
        return false
    }
}

extension FramePool {
    /// A frame for an event: its key, and its text as data.
    mutating func make(
        key: UnsafeRawBufferPointer, text: UnsafeRawBufferPointer
    ) -> UnsafeMutablePointer<Frame> {
        let dataStart = key.count + Frame.roomBefore
        let dataEnd = dataStart + LongEvent.dataPrefix + text.count + LongEvent.dataSuffix
        let frame = unsafe make(dataEnd + 2)
        unsafe frame.pointee.keyCount = UInt16(key.count)
        unsafe frame.pointee.dataStart = UInt32(dataStart)
        unsafe frame.pointee.dataEnd = UInt32(dataEnd)
        let bytes = unsafe Self.bytes(frame)
        var writer = unsafe ByteWriter(bytes, capacity: key.count)
        unsafe writer.write(key)
        writer = unsafe ByteWriter(bytes + dataStart, capacity: dataEnd + 2 - dataStart)
        unsafe EventStream.data(text, into: &writer)
        HTTPChunkWriter.tail(into: &writer)
        return unsafe frame
    }

    @unsafe static func key(_ frame: UnsafeMutablePointer<Frame>) -> UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: bytes(frame), count: Int(frame.pointee.keyCount))
    }

    /// The event's JSON.
    @unsafe static func text(_ frame: UnsafeMutablePointer<Frame>) -> UnsafeRawBufferPointer {
        let start = unsafe Int(frame.pointee.dataStart) + LongEvent.dataPrefix
        let end = unsafe Int(frame.pointee.dataEnd) - LongEvent.dataSuffix
        return unsafe UnsafeRawBufferPointer(start: bytes(frame) + start, count: end - start)
    }

    /// The data line and the empty one behind it.
    @unsafe static func data(_ frame: UnsafeMutablePointer<Frame>) -> UnsafeRawBufferPointer {
        let start = unsafe Int(frame.pointee.dataStart)
        return unsafe UnsafeRawBufferPointer(
            start: bytes(frame) + start, count: Int(frame.pointee.dataEnd) - start)
    }

    /// Writes the prefix, which ends where the data begins. This is deferred until a subscriber
    /// needs the event.
    static func writePrefix(_ frame: UnsafeMutablePointer<Frame>, origin: UInt64) {
        let keyCount = unsafe Int(frame.pointee.keyCount)
        let dataStart = unsafe Int(frame.pointee.dataStart)
        var before = InlineArray<160, UInt8>(repeating: 0)
        var span = before.mutableSpan
        unsafe span.withUnsafeMutableBufferPointer { room in
            var writer = unsafe ByteWriter(
                room.baseAddress.unsafelyUnwrapped, capacity: Frame.roomBefore)
            if unsafe frame.pointee.skipped > 0 {
                EventStream.lagged(UInt64(unsafe frame.pointee.skipped), into: &writer)
            }
            writer.write("id: ")
            EventID.write(origin: origin, into: &writer)
            unsafe EventID.write(
                Int(frame.pointee.from), frame.pointee.seq, isFirst: true, into: &writer)
            writer.write(byte: 0x0A)
            let count = writer.count
            let textStart = dataStart - count
            unsafe (Self.bytes(frame) + textStart).update(
                from: room.baseAddress.unsafelyUnwrapped, count: count)
            unsafe frame.pointee.textStart = UInt32(textStart)
            writer.rewind(to: 0)
            unsafe HTTPChunkWriter.head(Int(frame.pointee.dataEnd) - textStart, into: &writer)
            let chunkStart = textStart - writer.count
            invariant(chunkStart >= keyCount, "no room before an event's data")
            unsafe (Self.bytes(frame) + chunkStart).update(
                from: room.baseAddress.unsafelyUnwrapped, count: writer.count)
            unsafe frame.pointee.chunkStart = UInt32(chunkStart)
        }
    }

    /// A frame with a short text as an HTTP chunk. The bare text is between `textStart` and
    /// `dataEnd`.
    mutating func make(_ text: StaticString) -> UnsafeMutablePointer<Frame> {
        let frame = unsafe make(32)
        let bytes = unsafe Self.bytes(frame)
        var writer = unsafe ByteWriter(bytes, capacity: 32)
        HTTPChunkWriter.head(text.utf8CodeUnitCount, into: &writer)
        unsafe frame.pointee.textStart = UInt32(writer.count)
        writer.write(text)
        unsafe frame.pointee.dataEnd = UInt32(writer.count)
        HTTPChunkWriter.tail(into: &writer)
        return unsafe frame
    }
}
