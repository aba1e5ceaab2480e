/// Finds the end of a command without keeping its bytes. A node that has no memory for a long command
/// uses it to refuse that command alone, and to go on with the next one.
public struct RESPSkipper {
    public enum Step: Equatable, Sendable {
        case needMore
        /// The command has ended after this many bytes of the last piece.
        case end(Int)
        case malformed
    }

    private enum State { case typeByte, digits, lineFeed, argument }

    private var state = State.typeByte
    /// nil until the first line has been read.
    private var argumentsLeft: Int? = nil
    /// The length being parsed. Inside an argument: the number of bytes left to skip.
    private var number = 0

    public init() {}

    /// The bytes that the current argument still lacks.
    public var missingBytes: Int { state == .argument ? number : 0 }

    /// Skips the next piece of a command that is an array of bulk strings.
    public mutating func skip(_ bytes: UnsafeRawBufferPointer) -> Step {
        var at = 0
        while at < bytes.count {
            if state == .argument {
                let skipped = min(number, bytes.count - at)
                at += skipped
                number -= skipped
                if number == 0 { state = .typeByte }
            } else {
                guard unsafe consumeLengthByte(bytes[at]) else { return .malformed }
                at += 1
            }
            if state == .typeByte, argumentsLeft == 0 { return .end(at) }
        }
        return .needMore
    }

    /// Consumes one byte of a line such as `*3` or `$5`. Returns false if the byte is invalid
    /// there.
    private mutating func consumeLengthByte(_ byte: UInt8) -> Bool {
        switch (state, byte) {
        case (.typeByte, UInt8(ascii: argumentsLeft == nil ? "*" : "$")): state = .digits
        case (.digits, 0x30...0x39) where number < 1 << 32: number = number * 10 + Int(byte - 0x30)
        case (.digits, 0x0D): state = .lineFeed
        case (.lineFeed, 0x0A):
            if let left = argumentsLeft {
                // A line end follows the argument.
                argumentsLeft = left - 1
                number += 2
                state = .argument
            } else {
                argumentsLeft = number
                number = 0
                state = .typeByte
            }
        default: return false
        }
        return true
    }
}
