import Safety

/// The result of reading the next bytes of a WebSocket connection.
public enum WebSocketStep: Equatable, Sendable, BitwiseCopyable {
    /// Keep these bytes and read again when more have arrived. At most
    /// `WebSocketReader.unreadBytesMax` bytes must be kept.
    case needMore
    /// A part of a message, unmasked in place.
    case part(WebSocketPart)
    /// A control frame with its payload, unmasked in place.
    case ping(payload: ByteRange, consumed: Int)
    case pong(payload: ByteRange, consumed: Int)
    /// The code is nil if the frame had none (RFC 6455 7.1.5).
    case close(WebSocketCode?, reason: ByteRange, consumed: Int)
    case violation(WebSocketViolation)
}

/// Some bytes of a data message, perhaps none: an empty message has one part.
public struct WebSocketPart: Equatable, Sendable, BitwiseCopyable {
    public var payload: ByteRange
    /// The number of input bytes consumed, including the payload.
    public var consumed: Int
    public var isText: Bool
    /// Whether this is the first or the last part of its message. An only part is both.
    public var isFirst: Bool
    public var isLast: Bool
}

/// Decodes a client's frames (RFC 6455 5) in place.
///
/// Frame headers and control frames are short, so they are parsed again from their start until they
/// are complete. A data frame can be longer than any buffer. Its payload is returned as it arrives,
/// and the reader only tracks how much remains. So an idle connection keeps thirty bytes and no
/// buffer. A violation is reported at the first invalid byte.
public struct WebSocketReader: Sendable, BitwiseCopyable {
    /// A control frame's payload (RFC 6455 5.5).
    public static let controlBytesMax = 125
    /// The most bytes that the caller must keep after `needMore`.
    public static let unreadBytesMax = 2 + 4 + controlBytesMax
    /// A part is at most this long, so that no call takes long.
    public static let partBytesMax = 64 * 1024

    private enum Message: UInt8 { case none, text, bytes }

    /// The remaining payload bytes of the current data frame.
    private var frameBytes: UInt64 = 0
    /// The length of the current message so far, including all of its current frame.
    private var messageBytes: UInt64 = 0
    private var mask = WebSocketMask(key: 0)
    private var text = UTF8StreamValidator()
    private var message = Message.none
    private var isInFrame = false
    private var isLastFrame = false
    private var isFirstPart = false

    public init() {}

    /// Whether a message has begun, and its last part is still to come.
    public var isInMessage: Bool { message != .none }

    /// Reads the next step from `bytes`, which begin where the last step ended. Unmasking is in
    /// place, so a part must be read only once. After `needMore` the bytes are unchanged.
    public mutating func read(
        _ buffer: UnsafeMutableRawBufferPointer, messageBytesMax: Int
    ) -> WebSocketStep {
        let bytes = unsafe RawSpan(unsafeBuffer: UnsafeRawBufferPointer(buffer))
        if isInFrame {
            if bytes.count == 0 { return .needMore }
            return unsafe readDataPart(buffer, from: 0)
        }
        guard bytes.count > 0 else { return .needMore }
        let first = bytes[0]
        if first & 0x70 != 0 { return .violation(.reservedBit) }
        let isFinal = first & 0x80 != 0
        let opcode = first & 0x0F
        switch opcode {
        case 0:
            if message == .none { return .violation(.nothingToContinue) }
        case 1, 2:
            if message != .none { return .violation(.messageInterrupted) }
        case 8, 9, 10:
            if !isFinal { return .violation(.fragmentedControl) }
        default: return .violation(.unknownOpcode)
        }
        guard bytes.count > 1 else { return .needMore }
        let second = bytes[1]
        if second & 0x80 == 0 { return .violation(.unmasked) }
        let short = second & 0x7F
        if opcode >= 8 {
            if Int(short) > Self.controlBytesMax { return .violation(.longControl) }
            return unsafe readControlFrame(opcode: opcode, buffer, count: Int(short))
        }
        let lengthCount =
            switch short {
            case 126: 2
            case 127: 8
            default: 0
            }
        if let fault = validateExtendedLength(in: bytes, count: lengthCount) {
            return .violation(fault)
        }
        guard bytes.count >= 2 + lengthCount else { return .needMore }
        let length =
            lengthCount == 0 ? UInt64(short) : extendedLength(in: bytes, count: lengthCount)
        let before = opcode == 0 ? messageBytes : 0
        // Checks the announced length against the limit before the payload arrives.
        if length > UInt64(messageBytesMax) || before > UInt64(messageBytesMax) - length {
            return .violation(.tooLarge)
        }
        let headCount = 2 + lengthCount + 4
        guard bytes.count >= headCount else { return .needMore }
        beginDataFrame(opcode: opcode, isFinal: isFinal, bytes: bytes, headCount: headCount)
        frameBytes = length
        messageBytes = before + length
        return unsafe readDataPart(buffer, from: headCount)
    }

    // MARK: Data

    private mutating func beginDataFrame(
        opcode: UInt8, isFinal: Bool, bytes: RawSpan, headCount: Int
    ) {
        mask = WebSocketMask(key: bytes.integer(at: headCount - 4))
        isInFrame = true
        isLastFrame = isFinal
        if opcode == 0 { return }
        message = opcode == 1 ? .text : .bytes
        text = UTF8StreamValidator()
        isFirstPart = true
    }

    /// Returns the available payload of the current frame, from `start` on.
    private mutating func readDataPart(
        _ bytes: UnsafeMutableRawBufferPointer, from start: Int
    ) -> WebSocketStep {
        let here = min(bytes.count - start, Self.partBytesMax)
        let count = Int(min(frameBytes, UInt64(here)))
        let isText = message == .text
        if count > 0 {
            let payload = unsafe UnsafeMutableRawBufferPointer(
                rebasing: bytes[start..<start + count])
            unsafe mask.unmask(payload.baseAddress.unsafelyUnwrapped, count: count)
            if isText, unsafe !text.validate(UnsafeRawBufferPointer(payload).bytes) {
                return .violation(.badText)
            }
        }
        frameBytes -= UInt64(count)
        var part = WebSocketPart(
            payload: ByteRange(start, upTo: start + count), consumed: start + count,
            isText: isText, isFirst: isFirstPart, isLast: false)
        isFirstPart = false
        if frameBytes == 0 {
            isInFrame = false
            part.isLast = isLastFrame
            if isLastFrame {
                if isText, !text.isBetweenCharacters { return .violation(.badText) }
                message = .none
                messageBytes = 0
            }
        }
        return .part(part)
    }

    // MARK: Control frames

    private func readControlFrame(
        opcode: UInt8, _ bytes: UnsafeMutableRawBufferPointer, count: Int
    ) -> WebSocketStep {
        if opcode == 8, count == 1 { return .violation(.halfCode) }
        let headCount = 2 + 4
        let end = headCount + count
        guard bytes.count >= end else { return .needMore }
        var mask = unsafe WebSocketMask(
            key: bytes.loadUnaligned(fromByteOffset: 2, as: UInt32.self))
        let start = unsafe bytes.baseAddress.unsafelyUnwrapped + headCount
        unsafe mask.unmask(start, count: count)
        let payload = ByteRange(headCount, upTo: end)
        switch opcode {
        case 9: return .ping(payload: payload, consumed: end)
        case 10: return .pong(payload: payload, consumed: end)
        default: break
        }
        guard count >= 2 else { return .close(nil, reason: payload, consumed: end) }
        let code = unsafe WebSocketCode(
            rawValue: UInt16(bytes[headCount]) << 8 | UInt16(bytes[headCount + 1]))
        guard code.mayBeSent else { return .violation(.badCode) }
        let reason = unsafe UnsafeRawBufferPointer(start: start + 2, count: count - 2)
        guard unsafe UTF8Text.isValid(reason.bytes) else { return .violation(.badReason) }
        return .close(code, reason: ByteRange(headCount + 2, upTo: end), consumed: end)
    }

    // MARK: Lengths

    /// Validates an extended length field of `count` bytes, as far as it has arrived.
    private func validateExtendedLength(in bytes: RawSpan, count: Int) -> WebSocketViolation? {
        guard count > 0, bytes.count > 2 else { return nil }
        if count == 8, bytes[2] & 0x80 != 0 { return .lengthTooLong }
        guard bytes.count >= 2 + count else { return nil }
        let minimum: UInt64 = count == 2 ? 126 : 65536
        return extendedLength(in: bytes, count: count) < minimum ? .lengthNotMinimal : nil
    }

    private func extendedLength(in bytes: RawSpan, count: Int) -> UInt64 {
        var number: UInt64 = 0
        for index in 0..<count { number = number << 8 | UInt64(bytes[2 + index]) }
        return number
    }
}
