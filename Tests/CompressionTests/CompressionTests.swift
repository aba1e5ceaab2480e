import Compression
import TestClient
import Testing

@Suite("Compression of replies") struct CompressionTests {
    @Test(arguments: [
        ("gzip", ContentCoding.gzip), ("gzip, deflate", .gzip), ("zstd", .zstd),
        ("gzip, deflate, br, zstd", .gzip), ("GZIP;Q=0.5", .gzip), ("x-gzip", .gzip),
        ("*", .gzip), ("*, gzip;q=0", .identity), ("gzip;q=0.1, zstd;q=0.9", .zstd),
        ("gzip;q=0, zstd;q=0.000", .identity), ("", .identity), ("br", .identity),
        ("identity", .identity), ("identity, gzip;q=0.5", .identity),
        (",, gzip ; q=1.000 ,", .gzip),
        ("gzip;q=2", .identity), ("gzip;level=9", .identity), ("gzipped", .identity),
        ("gzip;q=", .identity), ("*;q=0", .identity), ("gzip;q=0.5 , identity;q=0.4", .gzip),
    ])
    func `a client gets the coding that it likes best`(_ field: String, _ coding: ContentCoding) {
        let chosen = Array(field.utf8).withUnsafeBytes {
            ContentCoding.preferred(acceptEncoding: $0.bytes)
        }
        #expect(chosen == coding, "\(field)")
    }

    @Test(arguments: [ContentCoding.gzip, .zstd])
    func `pieces of many replies are made in turn, and each reply reads whole`(
        _ coding: ContentCoding
    ) throws {
        var compressor = PieceCompressor()
        let records = (0..<9_000).map { "{\"value\":\($0 * 7919 % 1000),\"owner\":\"alice\"}," }
        let text = Array(records.joined().utf8)
        // What can't be compressed: the numbers of a generator with a period beyond this.
        var state: UInt64 = 1
        let noise = (0..<150_000).map { _ in
            state = state &* 6_364_136_223_846_793_005 &+ 1
            return UInt8(truncatingIfNeeded: state >> 56)
        }
        let sources = [text, noise, Array("]".utf8), Array(text.reversed())]
        let replies = sources.map { _ in CompressedReply(coding) }
        var made = sources.map { _ in [UInt8]() }
        var from = sources.map { _ in 0 }
        for size in [
            PieceCompressor.pieceBytesMax, 1, 4096, 65_535, 30_000, 65_536, 65_536, 65_536,
        ]
            + Array(repeating: PieceCompressor.pieceBytesMax, count: 8)
        {
            for (index, source) in sources.enumerated() where from[index] < source.count {
                let end = min(source.count, from[index] + size)
                source[from[index]..<end].withUnsafeBytes {
                    made[index] += compressor.compress(
                        $0, of: replies[index], isLast: end == source.count)
                }
                from[index] = end
            }
        }
        for (index, source) in sources.enumerated() {
            #expect(from[index] == source.count)
            let read = try coding == .gzip ? Unpacked.gzip(made[index]) : Unpacked.zstd(made[index])
            #expect(read == source)
        }
        #expect(made[0].count * 5 < text.count, "\(made[0].count) of \(text.count)")
        #expect(made[1].count < noise.count + 200)
    }
}
