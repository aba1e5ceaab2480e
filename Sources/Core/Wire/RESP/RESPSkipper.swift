/// Finds the end of a command without keeping its bytes. A node that has no memory for a long command
/// uses it to refuse that command alone, and to go on with the next one.
public struct RESPSkipper {
    public enum Step: Equatable, Sendable {
        case needMore
        /// The command has ended after this many bytes of the last piece.
        case end(Int)
        case malformed
    }

    private enum State { case mark, digits, lineFeed, word }

    private var state = State.mark
    /// nil until the first line has been read.
    private var wordsLeft: Int? = nil
    /// The length being parsed. Inside an argument: the number of bytes left to skip.
    private var number = 0

    public init() {}

    /// The bytes that the current argument still lacks.
    public var missingBytes: Int { state == .word ? number : 0 }

    /// Takes the next piece of a command that is an array of bulk strings.
    public mutating func skip(_ bytes: UnsafeRawBufferPointer) -> Step {
        var at = 0
        while at < bytes.count {
            if state == .word {
                let taken = min(number, bytes.count - at)
                at += taken
                number -= taken
                if number == 0 { state = .mark }
            } else {
                guard unsafe takeLength(bytes[at]) else { return .malformed }
                at += 1
            }
            if state == .mark, wordsLeft == 0 { return .end(at) }
        }
        return .needMore
    }

    /// Takes one byte of a line such as `*3` or `$5`. Returns false if the byte is invalid there.
    private mutating func takeLength(_ byte: UInt8) -> Bool {
        switch (state, byte) {
        case (.mark, UInt8(ascii: wordsLeft == nil ? "*" : "$")): state = .digits
        case (.digits, 0x30...0x39) where number < 1 << 32: number = number * 10 + Int(byte - 0x30)
        case (.digits, 0x0D): state = .lineFeed
        case (.lineFeed, 0x0A):
            if let left = wordsLeft {
                // A line end follows the word.
                wordsLeft = left - 1
                number += 2
                state = .word
            } else {
                wordsLeft = number
                number = 0
                state = .mark
            }
        default: return false
        }
        return true
    }
}
