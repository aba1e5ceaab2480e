import Testing

/// Bytes in which a piece out of place would show.
public func noise(_ count: Int) -> [UInt8] {
    [UInt8](unsafeUninitializedCapacity: count + 8) { bytes, filled in
        var state: UInt64 = 0x9E37_79B9_7F4A_7C15
        for at in stride(from: 0, to: count, by: 8) {
            state ^= state << 13
            state ^= state >> 7
            state ^= state << 17
            UnsafeMutableRawBufferPointer(bytes).storeBytes(
                of: state, toByteOffset: at, as: UInt64.self)
        }
        filled = count
    }
}

/// Compares without printing megabytes where they differ.
public func expectSame(
    _ got: [UInt8], _ sent: [UInt8], _ what: String, at location: SourceLocation = #_sourceLocation
) {
    if got == sent { return }
    let index = zip(got, sent).enumerated().first { $0.element.0 != $0.element.1 }?.offset
    Issue.record(
        "\(what): \(got.count) of \(sent.count) bytes, the first wrong one at \(index ?? got.count)",
        sourceLocation: location)
}

extension Client {
    /// Sends on a thread of its own, so that an answer that begins early can't block both sides.
    public func sendConcurrently(_ bytes: [UInt8]) throws(ClientError) {
        if bytes.count < 65536 { return try send(bytes) }
        background { try? self.send(bytes, withinMs: 60_000) }
    }
}

extension String {
    /// Replaces the standard library's, which appends one repetition at a time. That was
    /// a quarter of the time of the tests with long values.
    public init(repeating text: String, count: Int) {
        let total = text.utf8.count * count
        var bytes = count > 0 ? Array(text.utf8) : []
        while bytes.count < total { bytes += bytes.prefix(total - bytes.count) }
        self.init(decoding: bytes, as: UTF8.self)
    }
}
