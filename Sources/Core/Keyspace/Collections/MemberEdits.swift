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

    private let room: Ground
    public private(set) var count = 0
    public private(set) var bytesCount = 0

    /// The caller keeps `room` in place while the edits are used.
    @_lifetime(immortal)
    public init(in room: UnsafeMutableRawBufferPointer) {
        self.room = unsafe Ground(room.baseAddress, count: room.count)
    }

    /// The maximum encoded size of one edit.
    public static func bytesMax(name: Int, value: Int = 0) -> Int { name + value + 20 }

    public var bytes: UnsafeRawBufferPointer { unsafe room.bytes(0, bytesCount).unsafeBuffer }

    @_lifetime(self: copy self)
    private mutating func begin(_ edit: Int) {
        room.put8(bytesCount, edit)
        bytesCount += 1
        count += 1
    }

    /// Adds a member to a set.
    @_lifetime(self: copy self)
    public mutating func put(_ name: RawSpan) {
        begin(MemberEdits.put)
        bytesCount = MemberForm.write(name, room, at: bytesCount)
    }

    /// Sets the value and the expiry time of a hash field.
    @_lifetime(self: copy self)
    public mutating func put(_ name: RawSpan, _ value: RawSpan, endMs: Int64 = 0) {
        put(name)
        bytesCount = MemberForm.write(endMs: endMs, room, at: bytesCount)
        bytesCount = MemberForm.write(value, room, at: bytesCount)
    }

    /// Sets the score of a sorted set member.
    @_lifetime(self: copy self)
    public mutating func put(_ name: RawSpan, _ score: Double) {
        put(name)
        bytesCount = MemberForm.write(score, room, at: bytesCount)
    }

    @_lifetime(self: copy self)
    public mutating func remove(_ name: RawSpan) {
        begin(MemberEdits.remove)
        bytesCount = MemberForm.write(name, room, at: bytesCount)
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

    /// Decodes the edit at `place` and advances `place`. Returns nil at the end or for invalid
    /// bytes.
    @inline(__always) @_lifetime(copy edits)
    public static func edit(_ edits: RawSpan, _ kind: ValueKind, at place: inout Int) -> Edit? {
        guard place < edits.count else { return nil }
        let ground = unsafe Ground(reading: edits)
        let isRemoval = ground.u8(place) == remove
        let form = MemberForm(ground: ground, kind: isRemoval ? .set : kind)
        let at = place + 1
        let end = form.end(at)
        invariant(end <= edits.count, "changes of a collection end amid one")
        place = end
        return Edit(
            isRemoval: isRemoval, member: form.member(at), bytes: ground.bytes(at, end - at))
    }
}
