public import Keyspace

/// The table of the last request, recognised by the raw path up to the key: `/{t}/key/`. A table
/// that was ever written to keeps its number, so the number stays valid.
///
/// It is safe because it owns the prefix, and each member that reads a request takes a pointer.
@safe public struct TablePrefixCache: ~Copyable {
    private static let bytesMax = 160

    @usableFromInline let prefix: UnsafeMutableRawPointer
    @usableFromInline var count = 0
    public private(set) var number: TableNumber = 0

    public init() { unsafe prefix = .allocate(byteCount: Self.bytesMax, alignment: 8) }

    deinit { unsafe prefix.deallocate() }

    /// Caches the part of `path` before the key, as the prefix of this table. Does nothing unless
    /// the key is the undecoded end of the path.
    public mutating func store(
        path: UnsafeRawBufferPointer, key: UnsafeRawBufferPointer, table: TableNumber
    ) {
        let count = path.count - key.count
        if table == number, count == self.count { return }
        guard (8...Self.bytesMax).contains(count), let start = path.baseAddress,
            unsafe key.baseAddress == start + count
        else { return }
        unsafe prefix.copyMemory(from: start, byteCount: count)
        self.count = count
        number = table
    }

    /// Where the key begins in a request that starts with `GET ` and a path to this table. 0 for
    /// any other request.
    @inlinable @inline(__always)
    public func keyOffsetOfGet(in bytes: UnsafePointer<UInt8>, count available: Int) -> Int {
        guard count > 0, available > count &+ 4,
            unsafe Self.methodBytes(of: bytes) == Self.get
        else { return 0 }
        return unsafe keyOffset(afterMethodOf: bytes)
    }

    /// Like `keyOffsetOfGet`, but also for a request that writes the key: it needs the record, too.
    @inlinable @inline(__always)
    public func keyOffsetOfGetOrPut(in bytes: UnsafePointer<UInt8>, count available: Int) -> Int {
        guard count > 0, available > count &+ 4 else { return 0 }
        let method = unsafe Self.methodBytes(of: bytes)
        guard method == Self.get || method == Self.put else { return 0 }
        return unsafe keyOffset(afterMethodOf: bytes)
    }

    @inlinable static var get: UInt32 { 0x2054_4547 }
    @inlinable static var put: UInt32 { 0x2054_5550 }

    @inlinable @inline(__always)
    static func methodBytes(of bytes: UnsafePointer<UInt8>) -> UInt32 {
        unsafe UnsafeRawPointer(bytes).loadUnaligned(as: UInt32.self)
    }

    /// The caller has checked that there are enough bytes.
    @inlinable @inline(__always)
    func keyOffset(afterMethodOf bytes: UnsafePointer<UInt8>) -> Int {
        let start = unsafe UnsafeRawPointer(bytes)
        var at = 0
        while at < count {
            // The last word overlaps the one before.
            let from = min(at, count &- 8)
            let cached = unsafe prefix.loadUnaligned(fromByteOffset: from, as: UInt64.self)
            if unsafe start.loadUnaligned(fromByteOffset: from &+ 4, as: UInt64.self) != cached {
                return 0
            }
            at &+= 8
        }
        return count &+ 4
    }
}
