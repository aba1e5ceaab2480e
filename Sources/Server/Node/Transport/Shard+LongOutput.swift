import Safety
import Storage
import Buffers
import Compression
import Keyspace
import Machine
import Wire

/// A part of a reply that is sent from shared memory. Like a block, it has a link in its
/// connection's chain.
@safe struct LongLink: BitwiseCopyable {
    /// A reference to `SharedBytes`.
    let bytes: UnsafeMutableRawPointer
    /// How many blocks this part counts as in its connection's output.
    let weight: UInt32
    /// The elements that are still to be sent; see `ElementsText`.
    var elements = ElementsText()
    /// Set if the part is compressed.
    var coded: CodedPart? = nil

    /// The memory for the text that is being sent.
    var ownBytes: Int {
        (coded?.chunkBytes ?? 0) + (unsafe elements.window == nil ? 0 : ElementsText.windowBytes)
    }
}

/// Replies that are too long for blocks.
///
/// Such a reply is not copied for each client: the connection's output refers to the bytes that
/// `sharedText` made from the record. Memory is reserved before the reply begins, so a reply that
/// has begun can be completed.
extension Shard {
    /// The most long parts in the output of one shard.
    static var longLinksMax: Int { 1 << 18 }
    /// The most bytes of a long part in one send, so that a slow client's progress is visible.
    private static var sendBytesMax: UInt32 { 64 * 1024 }

    // MARK: Adding

    /// Adds a part to the output by reference. False: there are too many parts.
    mutating func append(_ line: Line, _ part: LongPart) -> Bool {
        if part.range.isEmpty { return true }
        if line.flags.contains(.defersReplies) {
            deferReply(line, part)
            return true
        }
        let size = part.range.count
        let weight = min(
            max(UInt32(truncatingIfNeeded: size / BlockPool.blockBytes), 1),
            ShardSettings.outputBlocksMax)
        let reference = unsafe part.bytes.retained
        var link = unsafe LongLink(bytes: reference, weight: weight)
        var start = BlockPool.blockBytes + part.range.lowerBound
        var end = BlockPool.blockBytes + part.range.upperBound
        if part.bytes.form == .elements {
            link.elements = ElementsText(part.range)
            start = BlockPool.blockBytes
            end = start
        }
        if let coded = part.coded {
            link.coded = CodedPart(part.range, of: coded, endsReply: part.endsReply)
            start = BlockPool.blockBytes
            end = start
        }
        guard let place = transport.longLinks.take(link) else {
            link.coded?.release(countedIn: clientMemory)
            _ = unsafe SharedBytes.taken(reference)
            return false
        }
        // The part ends beyond the size of a block, so no text is ever added behind it.
        let number = UInt32(transport.pool.capacity) + place
        unsafe transport.pool.links[Int(number)] = BlockPool.Link(
            next: Connection.noBlock, start: UInt32(start), end: UInt32(end))
        chain(line, number, weight: weight)
        makeDirty(line)
        return true
    }

    /// Adds text and the long values in it. Memory for the text was reserved while it was put
    /// together.
    mutating func append(_ line: Line, _ text: LongText) -> Bool {
        let plain = text.text
        return append(line, plain.bytes, text.parts)
    }

    mutating func append(
        _ line: Line, _ text: RawSpan, _ parts: [LongText.Part]
    ) -> Bool {
        if parts.isEmpty { return append(line, text, isNeeded: true) }
        // Text behind a long part begins a new block. If there are many parts, all text is copied
        // into one piece instead.
        let copy =
            parts.count > 1
            ? SharedBytes(text.count, countedIn: clientMemory) { $0.write(text) } : nil
        var from = 0
        for one in parts {
            guard append(line, text, from..<one.at, copy), append(line, one.part) else {
                return false
            }
            from = one.at
        }
        return append(line, text, from..<text.count, copy)
    }

    private mutating func append(
        _ line: Line, _ text: RawSpan, _ range: Range<Int>, _ copy: SharedBytes?
    ) -> Bool {
        if let copy { return append(line, LongPart(copy, range)) }
        return append(line, text.extracting(range), isNeeded: true)
    }

    /// Whether free blocks or client memory can take a copy of some output.
    mutating func hasRoom(forCopyOf bytes: Int) -> Bool {
        let freeBytes = (transport.pool.capacity - transport.pool.used) * BlockPool.blockBytes
        if bytes <= min(freeBytes, ReplyMemory.copiedBytesMax) { return true }
        return replyMemory.admits(bytes)
    }

    /// Copies bytes into memory of their own, because they are too long for blocks or no block is
    /// free. False: there is no memory for that either.
    mutating func appendCopy(
        _ line: Line, _ bytes: RawSpan, _ isNeeded: Bool
    ) -> Bool {
        replyMemory.payer = payer(of: line)
        let isHeld = replyMemory.reserve(bytes.count)
        guard isHeld || isNeeded else { return false }
        let copy = SharedBytes(bytes.count, countedIn: clientMemory, isCounted: isHeld) {
            $0.write(bytes)
        }
        return append(line, LongPart(copy))
    }

    // MARK: Sending

    /// The next bytes of a long part, and how many to send now.
    @unsafe
    mutating func nextBytes(ofLong number: UInt32) -> (UnsafePointer<UInt8>, UInt32) {
        let link = unsafe transport.pool.links + Int(number)
        let long = unsafe transport.longLinks.place(number - UInt32(transport.pool.capacity))
        let shared = unsafe SharedBytes.at(long.pointee.bytes)
        if shared.form == .elements, unsafe link.pointee.start == link.pointee.end {
            let count = unsafe long.pointee.elements.fill(
                from: shared.bytes, countedIn: clientMemory)
            unsafe link.pointee.start = UInt32(BlockPool.blockBytes)
            unsafe link.pointee.end = UInt32(BlockPool.blockBytes + count)
        }
        if unsafe long.pointee.coded != nil, unsafe link.pointee.start == link.pointee.end {
            let count = unsafe long.pointee.coded!.fill(
                from: shared.bytes, by: &transport.compressor, countedIn: clientMemory)
            transport.compressedBytes += PieceCompressor.pieceBytesMax
            unsafe link.pointee.start = UInt32(BlockPool.blockBytes)
            unsafe link.pointee.end = UInt32(BlockPool.blockBytes + count)
        }
        let base =
            unsafe long.pointee.elements.window ?? long.pointee.coded?.chunk
            ?? UnsafeMutablePointer(
                mutating: shared.bytes.baseAddress.unsafelyUnwrapped
                    .assumingMemoryBound(to: UInt8.self))
        let start = unsafe base + (Int(link.pointee.start) - BlockPool.blockBytes)
        return unsafe (
            UnsafePointer(start), min(link.pointee.end - link.pointee.start, Self.sendBytesMax)
        )
    }

    /// Whether a long part has more text to generate. Called when all text generated so far is
    /// sent.
    mutating func continues(_ number: UInt32) -> Bool {
        let long = unsafe transport.longLinks.place(number - UInt32(transport.pool.capacity))
        return unsafe !(long.pointee.coded?.isAtEnd ?? long.pointee.elements.isAtEnd)
    }

    /// Releases a link of the output chain: a block or a long part. Returns how many blocks it
    /// counted as.
    @inline(__always)
    mutating func drop(_ number: UInt32) -> UInt32 {
        guard Int(number) >= transport.pool.capacity else {
            transport.pool.give(number)
            return 1
        }
        return dropLong(number)
    }

    private mutating func dropLong(_ number: UInt32) -> UInt32 {
        let place = number - UInt32(transport.pool.capacity)
        var long = unsafe transport.longLinks.place(place).pointee
        long.elements.release(countedIn: clientMemory)
        long.coded?.release(countedIn: clientMemory)
        transport.longLinks.give(place)
        _ = unsafe SharedBytes.taken(long.bytes)
        return long.weight
    }

    // MARK: Texts of records

    /// The JSON of an outcome's record; nil if it fits a message or a block. `runWork` has checked
    /// the memory for it.
    mutating func sharedText(_ outcome: Outcome, count: Int) -> SharedBytes? {
        guard count > ReplyMemory.inlineBytesMax, let (form, record) = outcome.recordShown else {
            return nil
        }
        let (name, owners) = (store.textName(form, record, of: outcome.table), store.owners)
        return replyMemory.sharedText(name, count: count, isNeeded: true) {
            outcome.writeBody(owners, into: &$0)
        }
    }
}

extension Outcome {
    @inline(__always)
    var recordShown: (SharedTexts.Form, Record)? {
        switch body {
        case .record(let record): (.record, record)
        case .value(let record): (.value, record)
        default: nil
        }
    }
}

/// Elements of a list that are converted to RESP while the client reads them. So a long list costs
/// one copy and no more: the whole text never exists at once, and no turn has to write it.
@safe struct ElementsText: BitwiseCopyable {
    static let windowBytes = 64 * 1024

    /// The text that is being sent.
    private(set) var window: UnsafeMutablePointer<UInt8>? = nil
    private var at = 0
    private var end = 0
    /// How many bytes of the element at `at` were already converted.
    private var written = 0

    init() {}

    init(_ range: Range<Int>) {
        at = range.lowerBound
        end = range.upperBound
    }

    var isAtEnd: Bool { at >= end }

    /// Makes the next text and returns its length.
    mutating func fill(
        from elements: UnsafeRawBufferPointer, countedIn clientMemory: ClientMemory
    ) -> Int {
        if unsafe window == nil {
            clientMemory.holdBuffer(Self.windowBytes)
            unsafe window = .allocate(capacity: Self.windowBytes)
        }
        let list = unsafe ListForm(elements: elements)
        var writer = unsafe ByteWriter(window.unsafelyUnwrapped, capacity: Self.windowBytes)
        let headBytesMax = 32
        while at < end, writer.hasRoom(headBytesMax) {
            let (bytes, next) = unsafe list.element(at: at)
            if written == 0 {
                writer.write(byte: UInt8(ascii: "$"))
                writer.write(decimal: UInt64(bytes.count))
                writer.writeLineEnd()
            }
            let part = min(bytes.count - written, writer.remaining - 2)
            unsafe writer.write(
                UnsafeRawBufferPointer(rebasing: bytes[written..<(written + part)]))
            written += part
            guard written == bytes.count else { break }
            writer.writeLineEnd()
            written = 0
            at = next
        }
        return writer.count
    }

    mutating func release(countedIn clientMemory: ClientMemory) {
        guard let memory = unsafe window else { return }
        unsafe memory.deallocate()
        unsafe window = nil
        clientMemory.releaseBuffer(Self.windowBytes)
    }
}
