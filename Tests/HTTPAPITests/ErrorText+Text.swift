import HTTPAPI
import TestBytes
import Wire

extension ErrorText {
    /// What a client reads of it.
    var text: String {
        withExact(Array(body.dropFirst("{\"error\":".utf8.count).dropLast())) { quoted in
            withUnsafeTemporaryAllocation(byteCount: quoted.count, alignment: 1) { buffer in
                let count = JSONString.decode(quoted.bytes, into: buffer) ?? 0
                return String(decoding: buffer[..<count], as: UTF8.self)
            }
        }
    }
}
