import Safety

/// A request prepared once: sending it is a copy and, where it has a key or a stamp, overwriting a
/// few digits of fixed width.
struct RequestTemplate: ~Copyable {
    /// `key00000042`: every key has the same length, so every request for one has too.
    static let keyDigits = 8
    static let keysMax = 99_999_999
    static let keyPlaceholder = "{key}"
    static let valuePlaceholder = "{value}"
    private static let keySample = "key00000000"
    /// The placeholder for words in a prepared value: a byte that requests never contain otherwise.
    private static let proseMark: UInt8 = 0x01

    private let text: PagedArray<UInt8>
    let count: Int
    /// The offsets of the key's digits, wherever the request names it.
    private let keyOffsets: [Int]
    /// The offset of the stamp, or -1.
    let stampOffset: Int
    /// The offset (or -1) and the length of the words, which differ from key to key.
    private let proseOffset: Int
    private let proseCount: Int

    private init(_ text: [UInt8], isStamped: Bool, isText: Bool = true) {
        count = text.count
        self.text = PagedArray(copying: text)
        keyOffsets = Self.offsets(of: Array(Self.keySample.utf8), in: text).map {
            $0 + Self.keySample.utf8.count - Self.keyDigits
        }
        let zeroes = [UInt8](repeating: 0x30, count: Stamp.byteCount - 4)
        let prose = text.reversed().drop { $0 != Self.proseMark }.prefix { $0 == Self.proseMark }
        proseCount = prose.count
        proseOffset = isText ? text.firstIndex(of: Self.proseMark) ?? -1 : -1
        let stamps = isStamped ? Self.offsets(of: Array("ntb1".utf8) + zeroes, in: text) : []
        stampOffset = stamps.first ?? -1
    }

    var isConstant: Bool { keyOffsets.isEmpty && stampOffset < 0 && proseOffset < 0 }

    /// An HTTP request. `{key}` in the path is where keys go. One of `headers` replaces the field
    /// of its name that the request would have.
    static func http(
        method: String, path: String, host: String, headers: [String], contentType: String? = nil,
        body: [UInt8]? = nil, isStamped: Bool = false
    ) -> RequestTemplate {
        let names = headers.map(OptionValues.headerName)
        var head = "\(method) \(replacingKeyPlaceholder(in: path)) HTTP/1.1\r\n"
        if !names.contains("host") { head += "Host: \(host)\r\n" }
        for header in headers { head += header + "\r\n" }
        if let body {
            if let contentType, !names.contains("content-type") {
                head += "Content-Type: \(contentType)\r\n"
            }
            head += "Content-Length: \(body.count)\r\n"
        }
        return RequestTemplate(Array((head + "\r\n").utf8) + (body ?? []), isStamped: isStamped)
    }

    /// The header block of a GET over HTTP/2.
    static func http2(path: String, host: String, headers: [String], isBrowser: Bool = false)
        -> RequestTemplate
    {
        let block = HTTP2Frames.headerBlockForGET(
            path: replacingKeyPlaceholder(in: path), host: host, headers: headers,
            isBrowser: isBrowser)
        return RequestTemplate(block, isStamped: false, isText: false)
    }

    /// A RESP command. An argument that `replacingKeyPlaceholder` made is a placeholder for the
    /// key.
    static func resp(_ arguments: [[UInt8]]) -> RequestTemplate {
        var text = Array("*\(arguments.count)\r\n".utf8)
        for argument in arguments {
            text += Array("$\(argument.count)\r\n".utf8) + argument + [0x0D, 0x0A]
        }
        return RequestTemplate(text, isStamped: false)
    }

    /// The text with a key instead of each `{key}`.
    static func replacingKeyPlaceholder(in text: String) -> String {
        split(text, around: keyPlaceholder).joined(separator: keySample)
    }

    /// A request's body: the payload with a key for `{key}`, and `value` for `{value}`.
    static func makeBody(payload: String, value: [UInt8]) -> [UInt8] {
        let parts = split(replacingKeyPlaceholder(in: payload), around: valuePlaceholder)
        return Array(parts.map { Array($0.utf8) }.joined(separator: value))
    }

    /// Splits the text at each placeholder, so there is one part more than there are placeholders.
    static func split(_ text: String, around placeholder: String) -> [String] {
        let bytes = Array(text.utf8)
        let ends = offsets(of: Array(placeholder.utf8), in: bytes)
        let starts = [0] + ends.map { $0 + placeholder.utf8.count }
        return zip(starts, ends + [bytes.count]).map {
            String(decoding: bytes[$0..<$1], as: UTF8.self)
        }
    }

    /// A value of `size` bytes. It begins with space for a stamp if `isStamped`. The rest is
    /// placeholders for words, or letters that neither compress to nothing nor need escaping.
    static func makeValue(size: Int, isStamped: Bool, isProse: Bool = false) -> [UInt8] {
        var random = Random(seed: 42)
        var bytes: [UInt8] = []
        if isStamped {
            bytes += Array("ntb1".utf8) + [UInt8](repeating: 0x30, count: Stamp.byteCount - 4)
        }
        while bytes.count < size {
            bytes.append(isProse ? proseMark : 0x61 + UInt8(random.next(below: 26)))
        }
        return bytes
    }

    /// The request for a key.
    func bytes(key: UInt32) -> [UInt8] {
        var request = [UInt8](repeating: 0, count: count)
        var buffer = request.mutableSpan
        write(to: &buffer, at: 0, key: key)
        return request
    }

    /// Copies the request to `offset` with its key filled in.
    @inline(__always)
    func write(to buffer: inout MutableSpan<UInt8>, at offset: Int, key: UInt32) {
        buffer.write(text.bytes, at: offset)
        if proseOffset >= 0 {
            ProseGenerator.shared.fill(
                &buffer, at: offset + proseOffset, count: proseCount, seed: UInt64(key))
        }
        for keyOffset in keyOffsets {
            var rest = key
            var digit = Self.keyDigits
            // The template is filled with zeros, so leading zeros need no writing.
            while rest > 0 {
                digit -= 1
                let next = rest / 10
                buffer[offset + keyOffset + digit] =
                    0x30 + UInt8(truncatingIfNeeded: rest - next * 10)
                rest = next
            }
        }
    }

    private static func offsets(of wanted: [UInt8], in text: [UInt8]) -> [Int] {
        text.indices.filter { text[$0] == wanted.first && text[$0...].starts(with: wanted) }
    }
}
