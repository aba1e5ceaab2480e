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

/// Reads what a `Packer` has built, and never past its end. Once something is missing, `isWhole` is
/// false and everything reads as zero.
public struct Unpacker: Sendable {
    private let bytes: ArraySlice<UInt8>
    private var place: Int
    public private(set) var isWhole = true

    public init(_ bytes: ArraySlice<UInt8>) {
        self.bytes = bytes
        place = bytes.startIndex
    }

    public init(_ bytes: [UInt8]) { self.init(bytes[...]) }

    public var left: Int { bytes.endIndex - place }

    public mutating func fail() { isWhole = false }

    private mutating func slice(_ count: Int) -> ArraySlice<UInt8> {
        guard isWhole, count >= 0, count <= left else {
            isWhole = false
            return []
        }
        defer { place += count }
        return bytes[place..<place + count]
    }

    public mutating func take<T: FixedWidthInteger>(_ type: T.Type) -> T {
        var value: T = 0
        for (index, byte) in slice(MemoryLayout<T>.size).enumerated() {
            value |= T(truncatingIfNeeded: byte) << (8 * index)
        }
        return value
    }

    public mutating func takeFlag() -> Bool { take(UInt8.self) != 0 }
    public mutating func takeStamp() -> Stamp { Stamp(rawValue: take(UInt64.self)) }
    public mutating func takeBytes(count: Int) -> [UInt8] { Array(slice(count)) }
    public mutating func takeBytes() -> [UInt8] { takeBytes(count: Int(take(UInt32.self))) }
    public mutating func takeText() -> String { String(decoding: takeBytes(), as: UTF8.self) }

    public mutating func takeTexts() -> [String] {
        (0..<takeCount(bytesMin: 4)).map { _ in takeText() }
    }

    /// Reads a count of items of at least `bytesMin` bytes each. Fails if the remaining bytes
    /// cannot hold that many.
    public mutating func takeCount(bytesMin: Int) -> Int {
        let count = Int(take(UInt32.self))
        if count > left / bytesMin { isWhole = false }
        return isWhole ? count : 0
    }
}
