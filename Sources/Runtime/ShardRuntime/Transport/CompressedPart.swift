package import Buffers
package import Compression
import Machine
import Safety
import Wire

/// A part of a reply that is compressed piece by piece while the client reads it. So a turn never
/// compresses more than `ShardSettings.compressedBytesPerTurn`. A client that does not read holds
/// only the uncompressed source, which is shared with other clients.
///
/// Each piece is a chunk of the body (RFC 9112 7.1).
final class CompressedPart {
    private let reply: CompressedReply
    private let clientMemory: ClientMemory
    private var offset: Int
    private let end: Int
    private let endsReply: Bool
    /// The chunk that is being sent.
    private(set) var chunk: OwnedBytes?

    init(
        _ range: Range<Int>, of reply: CompressedReply, endsReply: Bool,
        countedIn clientMemory: ClientMemory
    ) {
        self.reply = reply
        self.clientMemory = clientMemory
        offset = range.lowerBound
        end = range.upperBound
        self.endsReply = endsReply
    }

    deinit { dropChunk() }

    var isAtEnd: Bool { offset >= end }

    /// Makes the next chunk and returns its length.
    func compressNextChunk(from source: SharedBytes, by compressor: inout PieceCompressor) -> Int {
        dropChunk()
        let next = min(end, offset + PieceCompressor.pieceBytesMax)
        let isLast = endsReply && next == end
        let piece = unsafe compressor.compress(
            source.span.extracting(offset..<next).unsafeBuffer, of: reply, isLast: isLast)
        offset = next

        let framingBytesMax = 32
        let chunkBytes = piece.count + framingBytesMax
        clientMemory.holdBuffer(chunkBytes)
        let buffer = unsafe OwnedBytes(uninitializedCount: chunkBytes)
        chunk = buffer
        var writer = unsafe ByteWriter(buffer.start, capacity: chunkBytes)
        HTTPChunkWriter.writeChunkHead(piece.count, into: &writer)
        unsafe writer.write(piece)
        writer.writeLineEnd()
        if isLast { HTTPChunkWriter.writeLastChunk(into: &writer) }
        return writer.count
    }

    private func dropChunk() {
        guard let sent = chunk.take() else { return }
        clientMemory.releaseBuffer(sent.count)
    }
}

extension Shard {
    /// Whether the next bytes of a link have yet to be compressed, and this turn has compressed enough.
    mutating func mustWaitToCompress(_ link: UInt32) -> Bool {
        guard Int(link) >= transport.pool.capacity else { return false }
        let range = transport.pool[link: link]
        guard range.start == range.end,
            transport.longLinks[transport.longLinkID(link)].coded != nil
        else { return false }
        return transport.compressionBudget.isSpent(inTurn: turn.number)
    }

    /// Adds a text and the long values in it as a compressed body, or as the next part of one.
    package mutating func appendCompressedOutput(
        _ connection: Connection, _ text: LongText, of reply: CompressedReply, endsReply: Bool
    ) -> Bool {
        let plain = text.text
        let copy = SharedBytes(plain.count, countedIn: clientMemory) { $0.write(plain.bytes) }
        var from = 0
        for one in text.parts {
            guard appendOutput(connection, part: LongPart(copy, from..<one.at, of: reply)),
                appendOutput(connection, part: LongPart(one.part.bytes, one.part.range, of: reply))
            else { return false }
            from = one.at
        }
        // The last part contains the closing bracket, so it is never empty.
        return appendOutput(
            connection, part: LongPart(copy, from..<copy.count, of: reply, endsReply: endsReply))
    }
}
