import Safety

/// Parses a server's WebSocket frames (RFC 6455), however the bytes are split. Returns messages,
/// with their fragments joined, and the control frames between them.
///
/// A frame that arrives in one piece is parsed in place. Only a split frame is buffered, so a
/// stream that never had one holds no memory. The client requests no extensions, so reserved bits
/// are a violation. Text is not validated as UTF-8.
struct WebSocketReader {
    /// The same limit as for event streams. A longer message is a violation.
    static let messageBytesMax = 128 << 20
    static let controlBytesMax = 125

    struct Step {
        enum Kind { case needMore, message, ping, pong, close, violation }

        var kind: Kind
        var consumed: Int
        /// The frame or message, if it came in pieces. `data` is a range of these bytes then, and
        /// otherwise of the input.
        var assembled: [UInt8]? = nil
        var data = 0..<0
    }

    private enum Opcode {
        static let continuation: UInt8 = 0, text: UInt8 = 1, binary: UInt8 = 2
        static let close: UInt8 = 8, ping: UInt8 = 9, pong: UInt8 = 10
    }

    private struct Head {
        var opcode: UInt8
        var isFinal: Bool
        var headBytes: Int
        var payloadBytes: Int
    }

    /// Buffers for a split frame and for the fragments of a message.
    private var buffered: [UInt8] = []
    private var message: [UInt8] = []
    private var isInMessage = false

    var isBetweenMessages: Bool { buffered.isEmpty && !isInMessage }

    /// Reads up to the end of the next message or control frame.
    mutating func parse(_ bytes: RawSpan) -> Step {
        var used = 0
        while used < bytes.count {
            var step: Step
            if buffered.isEmpty,
                case .whole(let head) = Self.parseHead(bytes.extracting(droppingFirst: used)),
                head.headBytes + head.payloadBytes <= bytes.count - used
            {
                used += head.headBytes + head.payloadBytes
                step = handleFrame(head, in: bytes.extracting(first: used), consumed: used)
            } else {
                switch bufferPartialFrame(bytes, used: &used) {
                case .invalid:
                    buffered = []
                    return Step(kind: .violation, consumed: used)
                case .needMore: continue
                case .whole(let head):
                    let frame = buffered
                    buffered = []
                    step = handleFrame(head, in: frame.bytes, consumed: used)
                    if step.assembled == nil { step.assembled = frame }
                }
            }
            if step.kind != .needMore { return step }
        }
        return Step(kind: .needMore, consumed: bytes.count)
    }

    /// Continues buffering a split frame. Its head comes first and gives the remaining length.
    private mutating func bufferPartialFrame(_ bytes: RawSpan, used: inout Int) -> HeadResult {
        while true {
            switch Self.parseHead(buffered.bytes) {
            case .invalid: return .invalid
            case .needMore:
                guard used < bytes.count else { return .needMore }
                buffered.append(bytes[used])
                used += 1
            case .whole(let found):
                let missing = found.headBytes + found.payloadBytes - buffered.count
                let taken = min(missing, bytes.count - used)
                buffered.append(bytes: bytes.extracting(used..<used + taken))
                used += taken
                return taken == missing ? .whole(found) : .needMore
            }
        }
    }

    private enum HeadResult { case needMore, invalid, whole(Head) }

    private static func parseHead(_ bytes: RawSpan) -> HeadResult {
        guard bytes.count >= 2 else { return .needMore }
        let first = bytes[0]
        let second = bytes[1]
        // Reserved bits, and a mask, which a server's frames must not have.
        guard first & 0x70 == 0, second & 0x80 == 0 else { return .invalid }
        let opcode = first & 0x0F
        let isFinal = first & 0x80 != 0
        switch opcode {
        case Opcode.continuation, Opcode.text, Opcode.binary: break
        case Opcode.close, Opcode.ping, Opcode.pong:
            guard isFinal, second <= UInt8(controlBytesMax) else { return .invalid }
        default: return .invalid
        }
        var payload = Int(second)
        let lengthBytes =
            switch second {
            case 127: 8
            case 126: 2
            default: 0
            }
        guard bytes.count >= 2 + lengthBytes else { return .needMore }
        if lengthBytes > 0 {
            var length: UInt64 = 0
            for index in 0..<lengthBytes { length = length << 8 | UInt64(bytes[2 + index]) }
            guard length <= UInt64(messageBytesMax) else { return .invalid }
            payload = Int(length)
        }
        return .whole(
            Head(
                opcode: opcode, isFinal: isFinal, headBytes: 2 + lengthBytes,
                payloadBytes: payload))
    }

    /// Handles the frame that `bytes` end with. A fragment that does not complete its message needs
    /// more input.
    private mutating func handleFrame(_ head: Head, in bytes: RawSpan, consumed: Int) -> Step {
        let payload = bytes.count - head.payloadBytes..<bytes.count
        var step = Step(kind: .message, consumed: consumed, data: payload)
        switch head.opcode {
        case Opcode.close: step.kind = .close
        case Opcode.ping: step.kind = .ping
        case Opcode.pong: step.kind = .pong
        default:
            let continues = head.opcode == Opcode.continuation
            guard continues == isInMessage,
                message.count + head.payloadBytes <= Self.messageBytesMax
            else { return Step(kind: .violation, consumed: consumed) }
            if head.isFinal, !isInMessage { return step }
            message.append(bytes: bytes.extracting(payload))
            isInMessage = !head.isFinal
            guard head.isFinal else { return Step(kind: .needMore, consumed: consumed) }
            step.assembled = message
            step.data = message.indices
            message = []
        }
        return step
    }
}
