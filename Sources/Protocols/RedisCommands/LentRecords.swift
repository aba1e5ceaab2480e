import Safety
public import Wire

/// The copies of other shards' records that arrive with a command. It points into the message, whose
/// arguments are: the command's argument count, the command, and pairs of a key and its block.
///
/// It is safe because it never reads through its pointers, and hands them out as pointers.
@safe public struct LentRecords {
    private var blocks: [[UInt8]: UnsafeRawBufferPointer] = unsafe [:]

    public init(_ message: RESPArguments) {
        let first = 2 + Self.command(in: message).count
        for index in stride(from: first, to: message.count, by: 2) {
            unsafe blocks[Array(message[index])] = unsafe message[index + 1].unsafeBuffer
        }
    }

    @_lifetime(copy message)
    public static func command(in message: RESPArguments) -> RESPArguments {
        let count = Int(RESPNumber.parseInteger(message[1]) ?? 0)
        return message.slice(3..<(2 + count))
    }

    /// The key's `RecordBlock`; empty if the key does not exist. nil: the key was not lent.
    func recordBlock(of key: RawSpan) -> UnsafeRawBufferPointer? { unsafe blocks[Array(key)] }
}
