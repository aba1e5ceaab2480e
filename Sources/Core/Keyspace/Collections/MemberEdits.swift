import Safety

/// A sequence of edits to a collection, in the caller's memory. Commands pass this form to the
/// keyspace, and the journal stores it.
///
/// ```
/// put     1 · the member as it will lie in the collection
/// remove  2 · name
/// ```
public struct MemberEdits: ~Escapable {
    static let put = 1
    static let remove = 2

    private let buffer: ByteView
    public private(set) var count = 0
    public private(set) var bytesCount = 0

    /// The caller keeps `buffer` in place while the edits are used.
    @_lifetime(immortal)
    public init(in buffer: UnsafeMutableRawBufferPointer) {
        self.buffer = unsafe ByteView(buffer.baseAddress, count: buffer.count)
    }

    /// The maximum encoded size of one edit.
    public static func bytesMax(name: Int, value: Int = 0) -> Int { name + value + 20 }

    public var bytes: UnsafeRawBufferPointer {
        unsafe buffer.bytes(at: 0, count: bytesCount).unsafeBuffer
    }

    @_lifetime(self: copy self)
    private mutating func beginEdit(_ opcode: Int) {
        buffer.put8(bytesCount, opcode)
        bytesCount += 1
        count += 1
    }

    /// Adds a member to a set.
    @_lifetime(self: copy self)
    public mutating func put(_ name: RawSpan) {
        beginEdit(MemberEdits.put)
        bytesCount = MemberEncoding.write(name, into: buffer, at: bytesCount)
    }

    /// Sets the value and the expiry time of a hash field.
    @_lifetime(self: copy self)
    public mutating func put(_ name: RawSpan, value: RawSpan, expiresAtMs: Int64 = 0) {
        put(name)
        bytesCount = MemberEncoding.write(expiresAtMs: expiresAtMs, into: buffer, at: bytesCount)
        bytesCount = MemberEncoding.write(value, into: buffer, at: bytesCount)
    }

    /// Sets the score of a sorted set member.
    @_lifetime(self: copy self)
    public mutating func put(_ name: RawSpan, score: Double) {
        put(name)
        bytesCount = MemberEncoding.write(score, into: buffer, at: bytesCount)
    }

    @_lifetime(self: copy self)
    public mutating func remove(_ name: RawSpan) {
        beginEdit(MemberEdits.remove)
        bytesCount = MemberEncoding.write(name, into: buffer, at: bytesCount)
    }

    // MARK: Reading

    /// One decoded edit.
    public struct Edit: ~Escapable {
        public let isRemoval: Bool
        public let member: Member
        /// The member as encoded in a collection. For a removal, only the name.
        let bytes: RawSpan

        @inline(__always) @_lifetime(copy member, copy bytes)
        init(isRemoval: Bool, member: Member, bytes: RawSpan) {
            self.isRemoval = isRemoval
            self.member = member
            self.bytes = bytes
        }
    }

    /// Decodes the edit at `offset` and advances `offset`. Returns nil at the end or for invalid
    /// bytes.
    @inline(__always) @_lifetime(copy edits)
    public static func decodeEdit(_ edits: RawSpan, kind: ValueKind, at offset: inout Int) -> Edit?
    {
        guard offset < edits.count else { return nil }
        let view = unsafe ByteView(reading: edits)
        let isRemoval = view.u8(offset) == remove
        let encoding = MemberEncoding(view: view, kind: isRemoval ? .set : kind)
        let at = offset + 1
        let end = encoding.memberEnd(at: at)
        invariant(end <= edits.count, "changes of a collection end amid one")
        offset = end
        return Edit(
            isRemoval: isRemoval, member: encoding.member(at: at),
            bytes: view.bytes(at: at, count: end - at))
    }
}
