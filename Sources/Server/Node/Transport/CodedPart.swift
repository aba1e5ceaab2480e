import Buffers
import Compression
import Keyspace
import Machine
import Safety
import Wire

/// A part of a reply that is compressed piece by piece while the client reads it. So a turn never
/// compresses more than `ShardSettings.compressedBytesPerTurn`. A client that does not read holds
/// only the uncompressed source, which is shared with other clients.
///
/// Each piece is a chunk of the body (RFC 9112 7.1).
@safe struct CodedPart: BitwiseCopyable {
    /// A reference to a `CodedReply`.
    private let reply: UnsafeMutableRawPointer
    private var at: Int
    private let end: Int
    private let endsReply: Bool
    /// The chunk that is being sent.
    private(set) var chunk: UnsafeMutablePointer<UInt8>? = nil
    private(set) var chunkBytes = 0

    init(_ range: Range<Int>, of reply: CodedReply, endsReply: Bool) {
        unsafe self.reply = Unmanaged.passRetained(reply).toOpaque()
        at = range.lowerBound
        end = range.upperBound
        self.endsReply = endsReply
    }

    var isAtEnd: Bool { at >= end }

    /// Makes the next chunk and returns its length.
    mutating func fill(
        from source: UnsafeRawBufferPointer, by compressor: inout PieceCompressor,
        countedIn clientMemory: ClientMemory
    ) -> Int {
        dropChunk(countedIn: clientMemory)
        let next = min(end, at + PieceCompressor.pieceBytesMax)
        let isLast = endsReply && next == end
        let piece = unsafe compressor.compress(
            UnsafeRawBufferPointer(rebasing: source[at..<next]),
            of: Unmanaged<CodedReply>.fromOpaque(reply).takeUnretainedValue(), isLast: isLast)
        at = next

        let framingBytesMax = 32
        chunkBytes = piece.count + framingBytesMax
        clientMemory.holdBuffer(chunkBytes)
        let room = UnsafeMutablePointer<UInt8>.allocate(capacity: chunkBytes)
        unsafe chunk = unsafe room
        var writer = unsafe ByteWriter(room, capacity: chunkBytes)
        HTTPChunkWriter.head(piece.count, into: &writer)
        unsafe writer.write(piece)
        writer.writeLineEnd()
        if isLast { HTTPChunkWriter.last(into: &writer) }
        return writer.count
    }

    mutating func release(countedIn clientMemory: ClientMemory) {
        dropChunk(countedIn: clientMemory)
        unsafe Unmanaged<CodedReply>.fromOpaque(reply).release()
    }

    private mutating func dropChunk(countedIn clientMemory: ClientMemory) {
        guard let memory = unsafe chunk else { return }
        unsafe memory.deallocate()
        unsafe chunk = nil
        clientMemory.releaseBuffer(chunkBytes)
    }
}

extension Shard {
    /// Whether the next bytes of a link have yet to be compressed, and this turn has compressed enough.
    mutating func mustWaitToCompress(_ link: UInt32) -> Bool {
        guard Int(link) >= transport.pool.capacity else { return false }
        let range = unsafe transport.pool.links[Int(link)]
        guard range.start == range.end,
            unsafe transport.longLinks.place(link - UInt32(transport.pool.capacity))
                .pointee.coded != nil
        else { return false }
        if transport.compressionTurn != turn.number {
            transport.compressionTurn = turn.number
            transport.compressedBytes = 0
        }
        return transport.compressedBytes >= ShardSettings.compressedBytesPerTurn
    }

    /// Adds a text and the long values in it as a compressed body, or as the next part of one.
    mutating func append(
        _ line: Line, _ text: LongText, of reply: CodedReply, endsReply: Bool
    ) -> Bool {
        let copy = SharedBytes(text.text.count, countedIn: clientMemory) { writer in
            unsafe text.text.withUnsafeBytes { unsafe writer.write($0) }
        }
        var from = 0
        for one in text.parts {
            guard append(line, LongPart(copy, from..<one.at, of: reply)),
                append(line, LongPart(one.part.bytes, one.part.range, of: reply))
            else { return false }
            from = one.at
        }
        // The last part contains the closing bracket, so it is never empty.
        return append(line, LongPart(copy, from..<copy.count, of: reply, endsReply: endsReply))
    }
}
