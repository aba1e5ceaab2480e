/// The header fields this server acts on. A head records the range of each. Other fields are
/// validated and skipped; `HTTPFieldLines` can iterate over them.
public enum HTTPKnownField: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    case host
    case contentLength
    case transferEncoding
    case connection
    case expect
    case authorization
    case xAPIKey
    case contentType
    case contentEncoding
    case accept
    case acceptEncoding
    case origin
    case ifMatch
    case ifNoneMatch
    case lastEventID
    case xConsistency
    case xNeedletailToken
    case xForwardedFor
    case xForwardedProto
    case forwarded
    case upgrade
    case secWebSocketKey
    case secWebSocketVersion
    case secWebSocketProtocol
    case secWebSocketExtensions
    case accessControlRequestMethod
    case accessControlRequestHeaders
    case userAgent
    case idempotencyKey

    @inlinable @inline(__always)
    var bit: UInt32 { 1 &<< UInt32(rawValue) }

    /// Fields that may appear only once. With two lines, two parsers could pick different values,
    /// which allows request smuggling and confusion of credentials.
    @inline(__always)
    static var onlyOnce: UInt32 {
        HTTPKnownField.host.bit | HTTPKnownField.contentLength.bit
            | HTTPKnownField.authorization.bit | HTTPKnownField.xAPIKey.bit
            | HTTPKnownField.contentType.bit | HTTPKnownField.origin.bit
            | HTTPKnownField.lastEventID.bit | HTTPKnownField.xConsistency.bit
            | HTTPKnownField.xNeedletailToken.bit | HTTPKnownField.secWebSocketKey.bit
            | HTTPKnownField.secWebSocketVersion.bit
            | HTTPKnownField.accessControlRequestMethod.bit | HTTPKnownField.idempotencyKey.bit
    }

    /// Fields that do not affect the reply to a public read. Any other field must be examined.
    static var irrelevantToRead: UInt32 {
        HTTPKnownField.host.bit | HTTPKnownField.authorization.bit | HTTPKnownField.xAPIKey.bit
            | HTTPKnownField.contentType.bit | HTTPKnownField.accept.bit
            | HTTPKnownField.acceptEncoding.bit | HTTPKnownField.userAgent.bit
            | HTTPKnownField.xForwardedFor.bit | HTTPKnownField.xForwardedProto.bit
            | HTTPKnownField.forwarded.bit
    }

    /// Fields whose value the parser itself interprets.
    @inline(__always)
    static var readByParser: UInt32 {
        HTTPKnownField.host.bit | HTTPKnownField.contentLength.bit
            | HTTPKnownField.transferEncoding.bit | HTTPKnownField.connection.bit
            | HTTPKnownField.expect.bit
    }

    /// The field whose name is these `length` bytes, which are known to be a token.
    @inline(__always)
    init?(name bytes: RawSpan, at start: Int, length: Int) {
        /// Names of one length are told apart by comparing them in turn: there are at most five.
        @inline(__always)
        func matches(_ text: StaticString) -> Bool { bytes.matchesToken(text, at: start) }

        switch length {
        case 4 where matches("host"): self = .host
        case 6:
            if matches("accept") {
                self = .accept
            } else if matches("origin") {
                self = .origin
            } else if matches("expect") {
                self = .expect
            } else {
                return nil
            }
        case 7 where matches("upgrade"): self = .upgrade
        case 8 where matches("if-match"): self = .ifMatch
        case 9:
            if matches("x-api-key") {
                self = .xAPIKey
            } else if matches("forwarded") {
                self = .forwarded
            } else {
                return nil
            }
        case 10:
            if matches("connection") {
                self = .connection
            } else if matches("user-agent") {
                self = .userAgent
            } else {
                return nil
            }
        case 12 where matches("content-type"): self = .contentType
        case 13:
            if matches("authorization") {
                self = .authorization
            } else if matches("if-none-match") {
                self = .ifNoneMatch
            } else if matches("last-event-id") {
                self = .lastEventID
            } else if matches("x-consistency") {
                self = .xConsistency
            } else {
                return nil
            }
        case 14 where matches("content-length"): self = .contentLength
        case 15:
            if matches("accept-encoding") {
                self = .acceptEncoding
            } else if matches("x-forwarded-for") {
                self = .xForwardedFor
            } else if matches("idempotency-key") {
                self = .idempotencyKey
            } else {
                return nil
            }
        case 16 where matches("content-encoding"): self = .contentEncoding
        case 17:
            if matches("transfer-encoding") {
                self = .transferEncoding
            } else if matches("sec-websocket-key") {
                self = .secWebSocketKey
            } else if matches("x-forwarded-proto") {
                self = .xForwardedProto
            } else {
                return nil
            }
        case 18 where matches("x-needletail-token"): self = .xNeedletailToken
        case 21 where matches("sec-websocket-version"): self = .secWebSocketVersion
        case 22 where matches("sec-websocket-protocol"): self = .secWebSocketProtocol
        case 24 where matches("sec-websocket-extensions"): self = .secWebSocketExtensions
        case 29 where matches("access-control-request-method"): self = .accessControlRequestMethod
        case 30 where matches("access-control-request-headers"): self = .accessControlRequestHeaders
        default: return nil
        }
    }
}

extension RawSpan {
    /// Whether the token at `start` is `text` in any case. `text` is in lower case, made of
    /// letters, digits and dashes, and as long as the token; it is compared a word at a time, the
    /// last word overlapping the one before.
    ///
    /// Setting bit 5 folds letters. It also makes other bytes equal to each other, but none of
    /// them can be in a token.
    @inline(__always)
    fileprivate func matchesToken(_ text: StaticString, at start: Int) -> Bool {
        let count = text.utf8CodeUnitCount
        let wanted = unsafe UnsafeRawPointer(text.utf8Start)
        if count >= 8 {
            var index = 0
            while index &+ 8 <= count {
                let word = unsafe wanted.loadUnaligned(fromByteOffset: index, as: UInt64.self)
                if uint64(at: start &+ index) | 0x2020_2020_2020_2020 != word { return false }
                index &+= 8
            }
            let last = count &- 8
            let word = unsafe wanted.loadUnaligned(fromByteOffset: last, as: UInt64.self)
            return uint64(at: start &+ last) | 0x2020_2020_2020_2020 == word
        }
        let last = count &- 4
        let head = unsafe wanted.loadUnaligned(as: UInt32.self)
        let tail = unsafe wanted.loadUnaligned(fromByteOffset: last, as: UInt32.self)
        return uint32(at: start) | 0x2020_2020 == head
            && uint32(at: start &+ last) | 0x2020_2020 == tail
    }
}
