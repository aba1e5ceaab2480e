import Safety

/// A sequence of edits to a collection, in the caller's memory. Commands pass this form to the
/// keyspace, and the journal stores it.
///
/// ```
/// put     1 · the member as it will lie in the collection
/// remove  2 · name
/// ```
@safe
public struct MemberEdits {
    static let put = 1
    static let remove = 2

    private let room: UnsafeMutableRawBufferPointer
    public private(set) var count = 0
    public private(set) var bytesCount = 0

    public init(in room: UnsafeMutableRawBufferPointer) { unsafe self.room = unsafe room }

    /// The maximum encoded size of one edit.
    public static func bytesMax(name: Int, value: Int = 0) -> Int { name + value + 20 }

    public var bytes: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(rebasing: UnsafeRawBufferPointer(room)[..<bytesCount])
    }

    private mutating func begin(_ edit: Int) {
        unsafe room[bytesCount] = UInt8(edit)
        bytesCount += 1
        count += 1
    }

    /// Adds a member to a set.
    public mutating func put(_ name: UnsafeRawBufferPointer) {
        begin(MemberEdits.put)
        bytesCount = unsafe MemberForm.write(name, room, at: bytesCount)
    }

    /// Sets the value and the expiry time of a hash field.
    public mutating func put(
        _ name: UnsafeRawBufferPointer, _ value: UnsafeRawBufferPointer, endMs: Int64 = 0
    ) {
        unsafe put(name)
        bytesCount = unsafe MemberForm.write(endMs: endMs, room, at: bytesCount)
        bytesCount = unsafe MemberForm.write(value, room, at: bytesCount)
    }

    /// Sets the score of a sorted set member.
    public mutating func put(_ name: UnsafeRawBufferPointer, _ score: Double) {
        unsafe put(name)
        bytesCount = unsafe MemberForm.write(score, room, at: bytesCount)
    }

    public mutating func remove(_ name: UnsafeRawBufferPointer) {
        begin(MemberEdits.remove)
        bytesCount = unsafe MemberForm.write(name, room, at: bytesCount)
    }

    // MARK: Reading

    /// One decoded edit.
    @safe
    public struct Edit {
        public let isRemoval: Bool
        public let member: Member
        /// The member as encoded in a collection. For a removal, only the name.
        let bytes: UnsafeRawBufferPointer
    }

    /// Decodes the edit at `place` and advances `place`. Returns nil at the end or for invalid
    /// bytes.
    public static func edit(
        _ edits: UnsafeRawBufferPointer, _ kind: ValueKind, at place: inout Int
    ) -> Edit? {
        guard place < edits.count else { return nil }
        let ground = unsafe Ground(reading: edits)
        let isRemoval = ground.u8(place) == remove
        let form = MemberForm(ground: ground, kind: isRemoval ? .set : kind)
        let at = place + 1
        let end = form.end(at)
        invariant(end <= edits.count, "changes of a collection end amid one")
        place = end
        return unsafe Edit(
            isRemoval: isRemoval, member: form.member(at), bytes: ground.bytes(at, end - at))
    }
}
