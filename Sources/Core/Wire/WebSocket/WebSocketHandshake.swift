import Safety

/// Validates the opening handshake of a WebSocket connection (RFC 6455 4.2) and writes the reply.
public enum WebSocketHandshake {
    public enum Verdict: Equatable, Sendable, BitwiseCopyable {
        /// An ordinary request that does not ask for a WebSocket upgrade.
        case none
        /// Reply with 101. The accept value is computed from `key`.
        case open(key: ByteRange)
        case refused(WebSocketRefusal)
    }

    /// The version of RFC 6455, the only one there is.
    public static let version: StaticString = "13"

    /// The maximum size of the 101 reply, without its `Date` field.
    public static let acceptBytesMax = 192

    /// `head` was parsed from `bytes`. The reply declines all offered extensions and subprotocols
    /// by omitting them (RFC 6455 9.1 and 4.2.2).
    public static func validate(_ head: HTTPRequestHead, in bytes: RawSpan) -> Verdict {
        guard head.isUpgrade, requestsWebSocket(head, in: bytes) else { return .none }
        // RFC 6455 4.1: an opening is a GET. RFC 9110 7.8 lets any server disregard an upgrade.
        guard head.method == .get else { return .none }
        // With a body, two parsers could disagree on where the frames begin.
        if head.body != .none, head.body != .length(0) { return .refused(.hasBody) }
        guard let version = head.valueRange(of: .secWebSocketVersion),
            bytes.slice(version).equals(self.version)
        else { return .refused(.otherVersion) }
        guard let key = head.valueRange(of: .secWebSocketKey), isValidKey(bytes.slice(key)) else {
            return .refused(.badKey)
        }
        return .open(key: key)
    }

    /// Writes the fields of the 101 reply, between the status line and the end of the head.
    public static func writeAcceptFields(key: RawSpan, into writer: inout ByteWriter) {
        HTTPReplyHead.writeField("Upgrade", "websocket", into: &writer)
        HTTPReplyHead.writeField("Connection", "Upgrade", into: &writer)
        HTTPReplyHead.writeFieldName("Sec-WebSocket-Accept", into: &writer)
        var message = InlineArray<60, UInt8>(repeating: 0)
        for index in 0..<keyCount { message[index] = key.byte(index) }
        let suffix: StaticString = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
        for index in 0..<suffix.utf8CodeUnitCount {
            message[keyCount + index] = suffix.bytes[index]
        }
        let digest = unsafe SHA1.digest(of: message.span.bytes)
        unsafe Base64.write(digest.span.bytes, .standard, into: &writer)
    }

    // MARK: Parts

    private static var keyCount: Int { 24 }

    /// A key is sixteen bytes in base64: 22 characters and two `=`. The four unused bits of the
    /// last character are ignored, because not every client sets them to zero.
    private static func isValidKey(_ key: RawSpan) -> Bool {
        guard key.byteCount == keyCount, key.byte(22) == 0x3D, key.byte(23) == 0x3D else {
            return false
        }
        for index in 0..<22 {
            let byte = key.byte(index)
            let isLetter = (byte | 0x20) &- 0x61 < 26
            guard isLetter || ByteScan.isDigit(byte) || byte == 0x2B || byte == 0x2F else {
                return false
            }
        }
        return true
    }

    /// Whether one of the Upgrade lines names the protocol.
    private static func requestsWebSocket(_ head: HTTPRequestHead, in bytes: RawSpan) -> Bool {
        guard let range = head.valueRange(of: .upgrade) else { return false }
        guard head.isRepeated(.upgrade) else {
            return bytes.slice(range).containsListToken("websocket")
        }
        var lines = head.fieldLines
        while let line = lines.next(in: bytes) {
            guard bytes.slice(line.name).equalsIgnoringCase("upgrade") else { continue }
            if bytes.slice(line.value).containsListToken("websocket") { return true }
        }
        return false
    }
}

/// Why a handshake is refused. The connection continues as HTTP, unless the request has a body.
public enum WebSocketRefusal: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    case otherVersion
    case badKey
    case hasBody

    public var status: HTTPStatus {
        // RFC 6455 4.4: reply with 426 and the supported versions.
        self == .otherVersion ? .upgradeRequired : .badRequest
    }

    public var message: StaticString {
        switch self {
        case .otherVersion: "Only version 13 of the WebSocket protocol is supported"
        case .badKey: "Sec-WebSocket-Key is not sixteen bytes in base64"
        case .hasBody: "A request that opens a WebSocket connection has no body"
        }
    }
}
