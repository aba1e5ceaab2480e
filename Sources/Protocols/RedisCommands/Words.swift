public import Wire

/// A command that the node has made itself, not a client.
public struct PackedCommand {
    private var block: [UInt64]

    public init(_ words: [[UInt8]]) {
        block = RESPArguments.packed(words)
    }

    public func withWords(_ body: (RESPArguments) -> Void) {
        unsafe block.withUnsafeBytes { room in
            body(unsafe RESPArguments(packed: room.baseAddress.unsafelyUnwrapped))
        }
    }
}
