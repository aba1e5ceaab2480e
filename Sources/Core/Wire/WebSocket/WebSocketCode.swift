/// The status code of a Close frame (RFC 6455 7.4).
public struct WebSocketCode: Equatable, Hashable, Sendable, BitwiseCopyable {
    public let rawValue: UInt16

    public init(rawValue: UInt16) { self.rawValue = rawValue }

    public static var normal: WebSocketCode { WebSocketCode(rawValue: 1000) }
    /// The server shuts down, or the browser leaves the page.
    public static var goingAway: WebSocketCode { WebSocketCode(rawValue: 1001) }
    public static var protocolError: WebSocketCode { WebSocketCode(rawValue: 1002) }
    /// An unsupported type of data, such as binary where text is expected.
    public static var unsupportedData: WebSocketCode { WebSocketCode(rawValue: 1003) }
    public static var invalidText: WebSocketCode { WebSocketCode(rawValue: 1007) }
    /// A policy violation, such as a token that is no longer valid.
    public static var policyViolation: WebSocketCode { WebSocketCode(rawValue: 1008) }
    public static var tooLarge: WebSocketCode { WebSocketCode(rawValue: 1009) }
    public static var tryAgainLater: WebSocketCode { WebSocketCode(rawValue: 1013) }

    /// Whether a Close frame may carry this code. 1004 is undefined. 1005, 1006 and 1015 report
    /// locally that no code arrived. 1016 to 2999 are reserved for later versions. 1012 to 1014 are
    /// IANA's additions.
    public var mayBeSent: Bool {
        switch rawValue {
        case 1000...1003, 1007...1014, 3000...4999: true
        default: false
        }
    }
}

/// A client's protocol errors, each with its close code and reason. Each one closes the connection,
/// because the start of the next frame is unknown.
public enum WebSocketViolation: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    case reservedBit
    case unknownOpcode
    case unmasked
    case longControl
    case fragmentedControl
    case lengthNotMinimal
    case lengthTooLong
    case nothingToContinue
    case messageInterrupted
    case halfCode
    case badCode
    case badText
    case badReason
    case tooLarge

    public var code: WebSocketCode {
        switch self {
        case .badText, .badReason: .invalidText
        case .tooLarge: .tooLarge
        default: .protocolError
        }
    }

    /// At most `WebSocketFrame.reasonBytesMax` bytes.
    public var message: StaticString {
        switch self {
        case .reservedBit: "A reserved bit is set and no extension was agreed on"
        case .unknownOpcode: "The opcode is not known"
        case .unmasked: "A client's frames have to be masked"
        case .longControl: "A control frame has more than 125 bytes"
        case .fragmentedControl: "A control frame is fragmented"
        case .lengthNotMinimal: "A length is not in its shortest form"
        case .lengthTooLong: "A length has its highest bit set"
        case .nothingToContinue: "A continuation frame has no message to continue"
        case .messageInterrupted: "A new message begins before the previous one has ended"
        case .halfCode: "A close frame has one byte"
        case .badCode: "The close code may not be sent"
        case .badText: "The text is not UTF-8"
        case .badReason: "The reason is not UTF-8"
        case .tooLarge: "The message is too large"
        }
    }
}
