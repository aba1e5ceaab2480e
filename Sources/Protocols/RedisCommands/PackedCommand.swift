public import Wire

/// A command that the node has made itself, not a client.
public struct PackedCommand {
    private var block: [UInt64]

    public init(_ arguments: [[UInt8]]) {
        block = RESPArguments.packed(arguments)
    }

    public func withArguments(_ body: (RESPArguments) -> Void) {
        unsafe block.withUnsafeBytes { buffer in
            body(unsafe RESPArguments(packed: buffer.baseAddress.unsafelyUnwrapped))
        }
    }
}
