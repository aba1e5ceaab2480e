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
final class CodedPart {
    private let reply: CompressedReply
    private let clientMemory: ClientMemory
    private var at: Int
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
        at = range.lowerBound
        end = range.upperBound
        self.endsReply = endsReply
    }

    deinit { dropChunk() }

    var isAtEnd: Bool { at >= end }

    /// Makes the next chunk and returns its length.
    func fill(from source: SharedBytes, by compressor: inout PieceCompressor) -> Int {
        dropChunk()
        let next = min(end, at + PieceCompressor.pieceBytesMax)
        let isLast = endsReply && next == end
        let piece = unsafe compressor.compress(
            source.span.extracting(at..<next).unsafeBuffer, of: reply, isLast: isLast)
        at = next

        let framingBytesMax = 32
        let chunkBytes = piece.count + framingBytesMax
        clientMemory.holdBuffer(chunkBytes)
        let room = unsafe OwnedBytes(uninitializedCount: chunkBytes)
        chunk = room
        var writer = unsafe ByteWriter(room.start, capacity: chunkBytes)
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
        if transport.compressionTurn != turn.number {
            transport.compressionTurn = turn.number
            transport.compressedBytes = 0
        }
        return transport.compressedBytes >= ShardSettings.compressedBytesPerTurn
    }

    /// Adds a text and the long values in it as a compressed body, or as the next part of one.
    package mutating func append(
        _ connection: Connection, _ text: LongText, of reply: CompressedReply, endsReply: Bool
    ) -> Bool {
        let plain = text.text
        let copy = SharedBytes(plain.count, countedIn: clientMemory) { $0.write(plain.bytes) }
        var from = 0
        for one in text.parts {
            guard append(connection, LongPart(copy, from..<one.at, of: reply)),
                append(connection, LongPart(one.part.bytes, one.part.range, of: reply))
            else { return false }
            from = one.at
        }
        // The last part contains the closing bracket, so it is never empty.
        return append(
            connection, LongPart(copy, from..<copy.count, of: reply, endsReply: endsReply))
    }
}
