/// Builds a message to another node, a small file or a stored record. Numbers are little-endian.
public struct Packer: Sendable {
    public var bytes: [UInt8] = []

    public init() {}

    public init(capacity: Int) { bytes.reserveCapacity(capacity) }

    @inlinable
    public mutating func put<T: FixedWidthInteger>(_ value: T) {
        unsafe withUnsafeBytes(of: value.littleEndian) { unsafe bytes.append(contentsOf: $0) }
    }

    public mutating func put(_ value: Bool) { bytes.append(value ? 1 : 0) }
    public mutating func put(_ value: Stamp) { put(value.rawValue) }

    /// Appends the bytes with a length prefix.
    public mutating func put(_ value: [UInt8]) {
        put(UInt32(value.count))
        bytes.append(contentsOf: value)
    }

    public mutating func put(_ value: String) { put(Array(value.utf8)) }

    public mutating func put(texts: [String]) {
        put(UInt32(texts.count))
        for text in texts { put(text) }
    }
}

/// Reads what a `Packer` has built, and never past its end. Once something is missing, `isValid` is
/// false and everything reads as zero.
public struct Unpacker: Sendable {
    private let bytes: ArraySlice<UInt8>
    private var offset: Int
    public private(set) var isValid = true

    public init(_ bytes: ArraySlice<UInt8>) {
        self.bytes = bytes
        offset = bytes.startIndex
    }

    public init(_ bytes: [UInt8]) { self.init(bytes[...]) }

    public var remainingBytes: Int { bytes.endIndex - offset }

    public mutating func fail() { isValid = false }

    private mutating func readSlice(_ count: Int) -> ArraySlice<UInt8> {
        guard isValid, count >= 0, count <= remainingBytes else {
            isValid = false
            return []
        }
        defer { offset += count }
        return bytes[offset..<offset + count]
    }

    @specialized(where T == UInt8)
    @specialized(where T == UInt32)
    @specialized(where T == UInt64)
    public mutating func read<T: FixedWidthInteger>(_ type: T.Type) -> T {
        var value: T = 0
        for (index, byte) in readSlice(MemoryLayout<T>.size).enumerated() {
            value |= T(truncatingIfNeeded: byte) << (8 * index)
        }
        return value
    }

    public mutating func readFlag() -> Bool { read(UInt8.self) != 0 }
    public mutating func readStamp() -> Stamp { Stamp(rawValue: read(UInt64.self)) }
    public mutating func readBytes(count: Int) -> [UInt8] { Array(readSlice(count)) }
    public mutating func readBytes() -> [UInt8] { readBytes(count: Int(read(UInt32.self))) }
    public mutating func readText() -> String { String(decoding: readBytes(), as: UTF8.self) }

    public mutating func readTexts() -> [String] {
        (0..<readCount(bytesMin: 4)).map { _ in readText() }
    }

    /// Reads a count of items of at least `bytesMin` bytes each. Fails if the remaining bytes
    /// cannot hold that many.
    public mutating func readCount(bytesMin: Int) -> Int {
        let count = Int(read(UInt32.self))
        if count > remainingBytes / bytesMin { isValid = false }
        return isValid ? count : 0
    }
}
