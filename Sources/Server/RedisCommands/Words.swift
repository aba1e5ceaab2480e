import Glibc
public import Wire

extension UnsafeRawBufferPointer {
    @inline(__always)
    public func isSame(as other: UnsafeRawBufferPointer) -> Bool {
        guard count == other.count else { return false }
        guard let one = baseAddress, let two = other.baseAddress, count > 0 else { return true }
        return unsafe memcmp(one, two, count) == 0
    }

    /// Whether the word is this option, in upper or lower case. `option` must be in lower case.
    @inlinable @inline(__always)
    public func isOption(_ option: StaticString) -> Bool {
        guard count == option.utf8CodeUnitCount else { return false }
        for place in 0..<count {
            let byte = unsafe self[place]
            let lower = byte &- 0x41 < 26 ? byte | 0x20 : byte
            if unsafe lower != option.utf8Start[place] { return false }
        }
        return true
    }
}

/// A command that the node has made itself, not a client.
public struct PackedCommand {
    private var block: [UInt64]

    public init(_ words: [[UInt8]]) {
        var bytes: [UInt8] = []
        var ranges: [ByteRange] = []
        for word in words {
            ranges.append(
                ByteRange(start: UInt32(bytes.count), count: UInt32(word.count)))
            bytes += word
        }
        block = RESPWords.packed(ranges, bytes)
    }

    public func withWords(_ body: (RESPWords) -> Void) {
        unsafe block.withUnsafeBytes { room in
            body(unsafe RESPWords(packed: room.baseAddress.unsafelyUnwrapped))
        }
    }
}
