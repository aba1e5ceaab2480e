public import Buffers
import Compression
import Keyspace
import Machine
import Safety
import Storage
import Wire

/// A part of a reply that is sent from shared memory. Like a block, it has a link in its
/// connection's chain.
struct LongLink {
    var bytes: SharedBytes
    /// How many blocks this part counts as in its connection's output.
    var weight: UInt32
    /// Set if the bytes are the elements of a list.
    var elements: ElementsText?
    /// Set if the part is compressed.
    var coded: CompressedPart?
    /// Set if the part is a run of messages. Then `bytes` is the batch that is being sent.
    var backlog: MessageBacklog?

    /// The text that is being sent, if it is made from `bytes` piece by piece.
    var piece: OwnedBytes? { elements?.window ?? coded?.chunk }
}

extension Transport {
    /// The links of long parts are numbered after those of the blocks.
    func longLinkID(_ link: UInt32) -> SlotID<LongLink> {
        SlotID(rawValue: link - UInt32(pool.capacity))
    }
}

/// Replies that are too long for blocks.
///
/// Such a reply is not copied for each client: the connection's output refers to the bytes that
/// `sharedText` made from the record. Memory is reserved before the reply begins, so a reply that
/// has begun can be completed.
extension Shard {
    /// The most bytes of a long part in one send, so that a slow client's progress is visible.
    private static var sendBytesMax: UInt32 { 64 * 1024 }

    // MARK: Adding

    /// Adds a part to the output by reference. False: there are too many parts.
    public mutating func appendOutput(_ connection: Connection, part: LongPart) -> Bool {
        if part.range.isEmpty { return true }
        if connection.flags.contains(.defersReplies) {
            deferReply(connection, part)
            return true
        }
        let size = part.range.count
        let weight = min(
            max(UInt32(truncatingIfNeeded: size / BlockPool.blockBytes), 1),
            ShardSettings.outputBlocksMax)
        var link = LongLink(bytes: part.bytes, weight: weight)
        var start = BlockPool.blockBytes + part.range.lowerBound
        var end = BlockPool.blockBytes + part.range.upperBound
        if part.bytes.form == .elements {
            link.elements = ElementsText(part.range, countedIn: clientMemory)
            start = BlockPool.blockBytes
            end = start
        }
        if let coded = part.coded {
            link.coded = CompressedPart(
                part.range, of: coded, endsReply: part.endsReply, countedIn: clientMemory)
            start = BlockPool.blockBytes
            end = start
        }
        if let backlog = part.backlog {
            link.backlog = backlog
            end = start
        }
        guard let id = transport.longLinks.insert(link) else { return false }
        // The part ends beyond the size of a block, so no text is ever added behind it.
        let linkIndex = UInt32(transport.pool.capacity) + id.rawValue
        transport.pool[link: linkIndex] = BlockPool.Link(
            next: ConnectionSlot.noBlock, start: UInt32(start), end: UInt32(end))
        appendOutputLink(connection, link: linkIndex, weight: weight)
        if part.backlog != nil { updateWeight(ofLongPart: linkIndex, in: connection) }
        scheduleFlush(connection)
        return true
    }

    /// Adds a message to the output by reference. A run of messages takes only one part. False: there
    /// are too many parts.
    package mutating func appendOutput(_ connection: Connection, message: SharedMessage) -> Bool {
        if connection.flags.contains(.defersReplies) {
            deferReply(connection, message: message)
            return true
        }
        guard let backlog = lastMessageBacklog(of: connection) else {
            return appendOutput(connection, part: LongPart(beginningWith: message))
        }
        backlog.append(message)
        updateWeight(ofLongPart: connection.lastBlock, in: connection)
        return true
    }

    /// The run of messages with which the connection's output ends, if it does.
    package mutating func lastMessageBacklog(of connection: Connection) -> MessageBacklog? {
        let last = connection.lastBlock
        guard last != ConnectionSlot.noBlock, Int(last) >= transport.pool.capacity else {
            return nil
        }
        return transport.longLinks[transport.longLinkID(last)].backlog
    }

    private mutating func updateWeight(ofLongPart linkIndex: UInt32, in connection: Connection) {
        let id = transport.longLinkID(linkIndex)
        guard let backlog = transport.longLinks[id].backlog else { return }
        let weight = UInt32(1 + backlog.lagBytes / BlockPool.blockBytes)
        connection.blockCount = connection.blockCount - transport.longLinks[id].weight + weight
        transport.longLinks[id].weight = weight
    }

    /// Adds text and the long values in it. Memory for the text was reserved while it was put
    /// together.
    public mutating func appendOutput(_ connection: Connection, text: LongText) -> Bool {
        let plain = text.text
        return appendOutput(connection, text: plain.bytes, parts: text.parts)
    }

    package mutating func appendOutput(
        _ connection: Connection, text: RawSpan, parts: [LongText.Part]
    ) -> Bool {
        if parts.isEmpty { return appendOutput(connection, text, isNeeded: true) }
        // Text behind a long part begins a new block. If there are many parts, all text is copied
        // into one piece instead.
        let copy =
            parts.count > 1
            ? SharedBytes(text.count, countedIn: clientMemory) { $0.write(text) } : nil
        var from = 0
        for one in parts {
            guard appendOutput(connection, text: text, range: from..<one.at, copy: copy),
                appendOutput(connection, part: one.part)
            else {
                return false
            }
            from = one.at
        }
        return appendOutput(connection, text: text, range: from..<text.count, copy: copy)
    }

    private mutating func appendOutput(
        _ connection: Connection, text: RawSpan, range: Range<Int>, copy: SharedBytes?
    ) -> Bool {
        if let copy { return appendOutput(connection, part: LongPart(copy, range)) }
        return appendOutput(connection, text.extracting(range), isNeeded: true)
    }

    /// Whether free blocks or client memory can take a copy of some output.
    package mutating func hasCapacity(forCopyOf bytes: Int, to connection: Connection) -> Bool {
        let freeBytes = (transport.pool.capacity - transport.pool.used) * BlockPool.blockBytes
        if bytes <= min(freeBytes, ReplyMemory.copiedBytesMax) { return true }
        return replyMemory.admits(bytes, for: tenant(of: connection))
    }

    /// Copies bytes into memory of their own, because they are too long for blocks or no block is
    /// free. False: there is no memory for that either.
    mutating func appendOutputCopy(_ connection: Connection, bytes: RawSpan, isNeeded: Bool) -> Bool
    {
        let isHeld = replyMemory.tryAcquire(bytes.count, for: tenant(of: connection))
        guard isHeld || isNeeded else { return false }
        let copy = SharedBytes(bytes.count, countedIn: clientMemory, isCounted: isHeld) {
            $0.write(bytes)
        }
        return appendOutput(connection, part: LongPart(copy))
    }

    // MARK: Sending

    /// The next bytes of a long part, and how many to send now.
    @unsafe
    mutating func nextBytes(ofLongPart linkIndex: UInt32, in connection: Connection) -> (
        UnsafePointer<UInt8>, UInt32
    ) {
        var link = transport.pool[link: linkIndex]
        if link.start == link.end {
            link.start = UInt32(BlockPool.blockBytes)
            link.end = link.start + UInt32(generateNextChunk(ofLongPart: linkIndex, in: connection))
            transport.pool[link: linkIndex] = link
        }
        let long = transport.longLinks[transport.longLinkID(linkIndex)]
        // The link keeps these bytes until they are sent.
        let text =
            unsafe long.piece.map { unsafe UnsafeRawBufferPointer($0.memory) } ?? long.bytes.bytes
        invariant(
            Int(link.end) - BlockPool.blockBytes <= text.count, "a link reaches past its text")
        let start = unsafe text.baseAddress! + (Int(link.start) - BlockPool.blockBytes)
        let count = min(link.end - link.start, Self.sendBytesMax)
        return unsafe (start.assumingMemoryBound(to: UInt8.self), count)
    }

    /// Generates the next text of a long part, and returns its length.
    private mutating func generateNextChunk(ofLongPart linkIndex: UInt32, in connection: Connection)
        -> Int
    {
        let id = transport.longLinkID(linkIndex)
        let long = transport.longLinks[id]
        if let batch = long.backlog?.popBatch() {
            transport.longLinks[id].bytes = batch
            updateWeight(ofLongPart: linkIndex, in: connection)
            return batch.count
        }
        if let elements = long.elements { return elements.renderNextChunk(from: long.bytes) }
        guard let coded = long.coded else { invariantBroken("a long part has nothing to send") }
        transport.compressionBudget.didCompress(bytes: PieceCompressor.pieceBytesMax)
        return coded.compressNextChunk(from: long.bytes, by: &transport.compressor)
    }

    /// Whether a long part has more text to generate. Called when all text generated so far is
    /// sent.
    mutating func longPartHasMore(_ linkIndex: UInt32) -> Bool {
        let long = transport.longLinks[transport.longLinkID(linkIndex)]
        if let backlog = long.backlog { return backlog.count > 0 }
        return long.coded?.isAtEnd == false || long.elements?.isAtEnd == false
    }

    /// Releases a link of the output chain: a block or a long part. Returns how many blocks it
    /// counted as.
    @inline(__always)
    mutating func releaseOutputLink(_ linkIndex: UInt32) -> UInt32 {
        guard Int(linkIndex) >= transport.pool.capacity else {
            transport.pool.release(linkIndex)
            return 1
        }
        return releaseLongPart(linkIndex)
    }

    @inline(never)
    private mutating func releaseLongPart(_ linkIndex: UInt32) -> UInt32 {
        transport.longLinks.remove(transport.longLinkID(linkIndex)).weight
    }

    // MARK: Texts of records

    /// The JSON of an outcome's record; nil if it fits a message or a block. `runWork` has checked
    /// the memory for it.
    @unsafe package mutating func sharedText(_ outcome: Outcome, count: Int) -> SharedBytes? {
        guard count > ReplyMemory.inlineBytesMax, let (form, record) = unsafe outcome.renderedRecord
        else {
            return nil
        }
        let name = unsafe store.sharedTextName(form, record: record, of: outcome.table)
        let owners = store.owners
        return replyMemory.sharedText(name, count: count, for: outcome.tenant, isNeeded: true) {
            unsafe outcome.writeBody(owners, into: &$0)
        }
    }

    /// Lends the text of an outcome to `use`, with the shared memory that holds it if it is a long
    /// record. It overwrites `requestScratch`.
    @unsafe mutating func withBody(
        of outcome: Outcome, _ use: (inout Shard, _ body: RawSpan, _ long: SharedBytes?) -> Void
    ) {
        let count = unsafe outcome.bodyByteCount(store.owners)
        if count <= Shard.requestScratchBytes {
            var writer = requestScratch
            unsafe outcome.writeBody(store.owners, into: &writer)
            use(&self, writer.bytes(), nil)
        } else if let long = unsafe sharedText(outcome, count: count) {
            use(&self, long.span, long)
        } else {
            let body = unsafe outcome.copyBody(store.owners, count: count)
            use(&self, body.bytes, nil)
        }
    }
}

extension Outcome {
    @inline(__always)
    var renderedRecord: (SharedTexts.Form, Record)? {
        switch body {
        case .record(let record): unsafe (.record, record)
        case .value(let record): unsafe (.value, record)
        default: nil
        }
    }
}

/// Elements of a list that are converted to RESP while the client reads them. So a long list costs
/// one copy and no more: the whole text never exists at once, and no turn has to write it.
final class ElementsText {
    static let windowBytes = 64 * 1024

    /// The text that is being sent.
    private(set) var window: OwnedBytes?
    private let clientMemory: ClientMemory
    private var offset: Int
    private let end: Int
    /// How many bytes of the element at `offset` were already converted.
    private var written = 0

    init(_ range: Range<Int>, countedIn clientMemory: ClientMemory) {
        self.clientMemory = clientMemory
        offset = range.lowerBound
        end = range.upperBound
    }

    deinit {
        if window != nil { clientMemory.releaseBuffer(Self.windowBytes) }
    }

    var isAtEnd: Bool { offset >= end }

    /// Makes the next text and returns its length.
    func renderNextChunk(from elements: SharedBytes) -> Int {
        if window == nil {
            clientMemory.holdBuffer(Self.windowBytes)
            window = unsafe OwnedBytes(uninitializedCount: Self.windowBytes)
        }
        let list = unsafe ListEncoding(elements: elements.bytes)
        var writer = unsafe ByteWriter(window!.start, capacity: Self.windowBytes)
        let headBytesMax = 32
        // Each use of a property would cost an exclusivity check.
        var offset = self.offset
        var written = self.written
        while offset < end, writer.hasCapacity(headBytesMax) {
            let (bytes, next) = unsafe list.element(at: offset)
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
            offset = next
        }
        self.offset = offset
        self.written = written
        return writer.count
    }

}
