import CZlib
import CZstd

extension Reply {
    /// The body without its content coding, as a strict client reads it: to its end and no further.
    public func unpacked() throws(ClientError) -> String {
        switch header("content-encoding") {
        case nil: text
        case "gzip": String(decoding: try Unpacked.gzip(body), as: UTF8.self)
        case "zstd": String(decoding: try Unpacked.zstd(body), as: UTF8.self)
        case let other?: throw .malformed("content coding \(other)")
        }
    }
}

public enum Unpacked {
    public static func gzip(_ body: [UInt8]) throws(ClientError) -> [UInt8] {
        var stream = z_stream()
        // 16 more than the window: gzip's head and checksum are read too.
        guard
            inflateInit2_(&stream, 15 + 16, ZLIB_VERSION, Int32(MemoryLayout<z_stream>.size))
                == Z_OK
        else { throw .malformed("no inflater") }
        defer { inflateEnd(&stream) }
        var made: [UInt8] = []
        var body = body
        var window = [UInt8](repeating: 0, count: 64 * 1024)
        let result: Int32 = body.withUnsafeMutableBufferPointer { body in
            window.withUnsafeMutableBufferPointer { window in
                stream.next_in = body.baseAddress
                stream.avail_in = UInt32(body.count)
                while true {
                    stream.next_out = window.baseAddress
                    stream.avail_out = UInt32(window.count)
                    let result = inflate(&stream, Z_NO_FLUSH)
                    made += window[..<(window.count - Int(stream.avail_out))]
                    if result != Z_OK { return result }
                }
            }
        }
        guard result == Z_STREAM_END, stream.avail_in == 0 else {
            throw .malformed("gzip: \(result), \(stream.avail_in) bytes left")
        }
        return made
    }

    public static func zstd(_ body: [UInt8]) throws(ClientError) -> [UInt8] {
        let stream = ZSTD_createDStream()
        defer { ZSTD_freeDStream(stream) }
        var made: [UInt8] = []
        var window = [UInt8](repeating: 0, count: 64 * 1024)
        var left = 1
        body.withUnsafeBytes { body in
            var input = ZSTD_inBuffer(src: body.baseAddress, size: body.count, pos: 0)
            while input.pos < input.size {
                window.withUnsafeMutableBytes { window in
                    var output = ZSTD_outBuffer(dst: window.baseAddress, size: window.count, pos: 0)
                    left = ZSTD_decompressStream(stream, &output, &input)
                    made += window[..<output.pos]
                }
                if ZSTD_isError(left) != 0 { return }
            }
        }
        guard left == 0 else { throw .malformed("zstd: \(left)") }
        return made
    }
}
