internal import CZlib
internal import CZstd
internal import Glibc
import Safety

/// The state that a compressed reply keeps between its pieces.
public final class CompressedReply {
    public let coding: ContentCoding
    fileprivate var hasBegun = false
    /// gzip's trailer holds the checksum and the length of all uncompressed data.
    fileprivate var checksum: UInt = 0
    fileprivate var count: UInt32 = 0

    public init(_ coding: ContentCoding) { self.coding = coding }
}

/// Compresses replies in pieces. A piece refers to nothing before it, so one compressor serves any
/// number of replies in turn.
///
/// For gzip, a piece is a run of deflate blocks that ends on a byte boundary, and the last piece
/// ends the stream. For zstd, each piece is one frame (RFC 8878 3).
///
/// It is safe because it owns the libraries' state and its output, and keeps no pointer that it
/// reads after a call.
@safe public struct PieceCompressor: ~Copyable {
    /// Long enough to compress well, and short enough for a turn: half a millisecond.
    public static let pieceBytesMax = 64 * 1024
    /// Incompressible data grows by a few bytes per block, plus gzip's header and trailer.
    private static let compressedBytesMax = pieceBytesMax + 2048

    /// Favours speed over size: the remaining gain up to level 6 costs three times as much.
    private static let gzipLevel: Int32 = 1
    private static let zstdLevel: Int32 = 3

    private var deflater: UnsafeMutablePointer<z_stream>? = nil
    private var zstdContext: OpaquePointer? = nil
    private var outputBuffer: UnsafeMutableRawBufferPointer? = nil

    public init() {}

    deinit {
        if let deflater = unsafe deflater {
            unsafe deflateEnd(deflater)
            unsafe deflater.deallocate()
        }
        unsafe ZSTD_freeCCtx(zstdContext)
        unsafe outputBuffer?.deallocate()
    }

    /// Compresses the next piece of a reply. The result is valid until the next call.
    public mutating func compress(
        _ piece: UnsafeRawBufferPointer, of reply: CompressedReply, isLast: Bool
    ) -> UnsafeRawBufferPointer {
        invariant(piece.count <= Self.pieceBytesMax, "a piece of a reply is too long")
        let target =
            unsafe outputBuffer ?? .allocate(byteCount: Self.compressedBytesMax, alignment: 16)
        unsafe outputBuffer = target
        let count =
            unsafe reply.coding == .gzip
            ? compressGzip(piece, of: reply, isLast: isLast, into: target)
            : compressZstd(piece, into: target)
        return unsafe UnsafeRawBufferPointer(rebasing: target[..<count])
    }

    private mutating func compressZstd(
        _ piece: UnsafeRawBufferPointer, into target: UnsafeMutableRawBufferPointer
    ) -> Int {
        if unsafe zstdContext == nil { unsafe zstdContext = ZSTD_createCCtx() }
        let count = unsafe ZSTD_compressCCtx(
            zstdContext, target.baseAddress, target.count, piece.baseAddress, piece.count,
            Self.zstdLevel)
        invariant(ZSTD_isError(count) == 0, "zstd refused a piece of a reply")
        return count
    }

    private mutating func compressGzip(
        _ piece: UnsafeRawBufferPointer, of reply: CompressedReply, isLast: Bool,
        into target: UnsafeMutableRawBufferPointer
    ) -> Int {
        let stream = unsafe deflater ?? Self.makeDeflater()
        unsafe deflater = stream
        var at = 0
        if !reply.hasBegun {
            reply.hasBegun = true
            // RFC 1952 2.3: deflate, no name, no time, an unknown system.
            for byte: UInt8 in [0x1F, 0x8B, 8, 0, 0, 0, 0, 0, 0, 255] {
                unsafe target[at] = byte
                at += 1
            }
        }
        let source = unsafe piece.baseAddress?.assumingMemoryBound(to: UInt8.self)
        reply.checksum = unsafe crc32(reply.checksum, source, UInt32(piece.count))
        reply.count &+= UInt32(piece.count)

        let trailerBytes = 8
        unsafe deflateReset(stream)
        unsafe stream.pointee.next_in = UnsafeMutablePointer(mutating: source)
        unsafe stream.pointee.avail_in = UInt32(piece.count)
        let start = unsafe target.baseAddress.unsafelyUnwrapped.assumingMemoryBound(to: UInt8.self)
        unsafe stream.pointee.next_out = start + at
        unsafe stream.pointee.avail_out = UInt32(target.count - at - trailerBytes)
        let result = unsafe CZlib.deflate(stream, isLast ? Z_FINISH : Z_SYNC_FLUSH)
        unsafe invariant(
            result == (isLast ? Z_STREAM_END : Z_OK) && stream.pointee.avail_in == 0,
            "zlib refused a piece of a reply")
        at = unsafe target.count - trailerBytes - Int(stream.pointee.avail_out)
        guard isLast else { return at }
        for number in [UInt32(truncatingIfNeeded: reply.checksum), reply.count] {
            unsafe target.storeBytes(of: number.littleEndian, toByteOffset: at, as: UInt32.self)
            at += 4
        }
        return at
    }

    private static func makeDeflater() -> UnsafeMutablePointer<z_stream> {
        let stream = UnsafeMutablePointer<z_stream>.allocate(capacity: 1)
        unsafe stream.initialize(to: z_stream())
        // Negative window bits select raw deflate, without header and trailer.
        let memoryLevel: Int32 = 8
        let made = unsafe deflateInit2_(
            stream, gzipLevel, Z_DEFLATED, -15, memoryLevel, Z_DEFAULT_STRATEGY, ZLIB_VERSION,
            Int32(MemoryLayout<z_stream>.size))
        invariant(made == Z_OK, "no memory for a compressor")
        return unsafe stream
    }
}
