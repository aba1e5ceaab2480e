import Glibc
import Safety

/// A collection in its own buffer, used to edit small collections and to build new ones.
///
/// The buffer is reused, so a change allocates nothing.
///
/// It is safe because it owns its memory, and reaches it through a `Ground`.
@safe
public struct MemberBuffer: ~Copyable {
    /// Above either limit a collection becomes paged, because scanning or copying it would take too
    /// long.
    public static let flatCountMax = 128
    public static let flatBytesMax = 16 << 10
    /// Edits of up to `flatBytesMin` bytes never create a paged collection. A paged collection
    /// takes at least `pagedBytesMin`.
    public static let flatBytesMin = 2 * flatCountMax
    public static let pagedBytesMin = MemberPages.valueBytes(8)
    /// The most buffer memory that is kept for reuse.
    private static let keptBytesMax = 256 << 10

    private var room: UnsafeMutableRawPointer
    private var capacity = 4096
    private var bytes = 0
    private var seed: UInt64 = 0
    public private(set) var kind = ValueKind.set

    public init() { unsafe room = MemberBuffer.memory(capacity) }

    deinit { unsafe free(room) }

    /// `realloc` can move a large block without copying it.
    private static func memory(_ bytes: Int, replacing old: UnsafeMutableRawPointer? = nil)
        -> UnsafeMutableRawPointer
    {
        guard let memory = unsafe realloc(old, bytes) else {
            invariantBroken("no memory for a collection")
        }
        return unsafe memory
    }

    private var ground: Ground {
        @inline(__always) @_lifetime(borrow self) get { unsafe Ground(room, count: capacity) }
    }
    private var form: MemberForm {
        @inline(__always) @_lifetime(borrow self) get { MemberForm(ground: ground, kind: kind) }
    }
    private var isPaged: Bool { ground.u8(0) & Members.pagedMark != 0 }
    private var paged: PagedMembers {
        @inline(__always) @_lifetime(borrow self) get { PagedMembers(ground, valueBytes: bytes) }
    }

    public var count: Int { @inline(__always) get { isPaged ? paged.count : ground.u8(1) } }

    /// The memory that the members take; 0 before `begin`.
    public var usedBytes: Int { unsafe bytes == 0 ? 0 : members.usedBytes }

    /// The bytes to store as the record's value. Valid until the next change.
    public var value: UnsafeRawBufferPointer {
        let all = unsafe UnsafeRawBufferPointer(start: room, count: bytes)
        return unsafe all.bytes.extracting(0..<Members.usedBytes(of: all.bytes)).unsafeBuffer
    }

    public var members: Members {
        unsafe Members(UnsafeRawBufferPointer(start: room, count: bytes))
    }

    /// Starts an empty collection. The seed determines where members are stored, and is secret and
    /// random.
    public mutating func begin(_ kind: ValueKind, seed: UInt64) {
        if capacity > MemberBuffer.keptBytesMax {
            unsafe free(room)
            capacity = 4096
            unsafe room = MemberBuffer.memory(capacity)
        }
        self.kind = kind
        self.seed = seed
        bytes = Members.flatHeadBytes
        ground.put8(0, Int(kind.rawValue))
        ground.put8(1, 0)
    }

    /// Begins with a copy of a small collection.
    mutating func begin(with small: MemberReader, seed: UInt64) {
        begin(small.kind, seed: seed)
        guard small.count > 0 else { return }
        reserve(small.valueBytes)
        ground.put(0, small.ground.bytes(0, small.valueBytes))
        bytes = small.valueBytes
    }

    private mutating func reserve(_ need: Int) {
        guard need > capacity else { return }
        let larger = max(need, capacity * 2)
        unsafe room = MemberBuffer.memory(larger, replacing: room)
        capacity = larger
    }

    /// Adds or replaces a member encoded by `MemberForm`. Returns true if its name is new.
    @discardableResult
    public mutating func put(encoded member: RawSpan) -> Bool {
        let before = count
        if isPaged {
            while case .needs(let pages) = paged.put(member) { widen(pages) }
            return count > before
        }
        let new = unsafe MemberForm(ground: Ground(reading: member), kind: kind)
        let old = form.find(new.name(0), from: Members.flatHeadBytes, to: bytes)
        let more = member.count - (old.map { $0.end - $0.at } ?? 0)
        if bytes + more > MemberBuffer.flatBytesMax
            || old == nil && before == MemberBuffer.flatCountMax
        {
            takePages()
            return put(encoded: member)
        }
        reserve(bytes + member.count)
        if new.endMs(ofMember: 0) != 0 { ground.put8(0, ground.u8(0) | Members.endsMark) }
        if let old, kind != .sortedSet {
            ground.move(old.end, to: old.at + member.count, bytes - old.end)
            ground.put(old.at, member)
            bytes += more
            return false
        }
        if let old { cut(old.at, old.end) }
        var at = bytes
        if kind == .sortedSet {
            let place = MemberTree.ordered(new.score(ofMember: 0), new.name(0))
            at = form.place(of: place, from: Members.flatHeadBytes, to: bytes).at
            ground.move(at, to: at + member.count, bytes - at)
        }
        ground.put(at, member)
        bytes += member.count
        if old == nil { ground.put8(1, before + 1) }
        return old == nil
    }

    /// Like `put(encoded:)`, but takes the member's parts.
    @discardableResult
    public mutating func put(
        _ name: RawSpan, value: RawSpan = RawSpan(), score: Double = 0, endMs: Int64 = 0
    ) -> Bool {
        let most = MemberEdits.bytesMax(name: name.count, value: value.count)
        return unsafe withUnsafeTemporaryAllocation(byteCount: most, alignment: 8) { memory in
            let room = unsafe Ground(memory.baseAddress, count: memory.count)
            var end = MemberForm.write(name, room, at: 0)
            if kind == .hash {
                end = MemberForm.write(endMs: endMs, room, at: end)
                end = MemberForm.write(value, room, at: end)
            } else if kind == .sortedSet {
                end = MemberForm.write(score, room, at: end)
            }
            return put(encoded: room.bytes(0, end))
        }
    }

    /// Returns true if the member existed.
    @discardableResult
    public mutating func remove(_ name: RawSpan) -> Bool {
        if isPaged { return unsafe paged.remove(name) != .done(0, isChanged: false) }
        guard let old = form.find(name, from: Members.flatHeadBytes, to: bytes)
        else { return false }
        cut(old.at, old.end)
        ground.put8(1, ground.u8(1) - 1)
        return true
    }

    private mutating func cut(_ at: Int, _ end: Int) {
        ground.move(end, to: at, bytes - end)
        bytes -= end - at
    }

    // MARK: Pages

    private mutating func widen(_ pages: Int) {
        let capacity = paged.pages.capacity
        let need = MemberPages.valueBytes(capacity + max(pages, capacity / 2))
        reserve(need)
        bytes = need
    }

    /// Converts the flat collection to the paged form.
    private mutating func takePages() {
        let flat = unsafe room
        let flatBytes = bytes
        defer { unsafe free(flat) }
        let pages = 4 + flatBytes / (MemberPages.pageBytes / 2)
        capacity = max(4096, MemberPages.valueBytes(pages))
        bytes = MemberPages.valueBytes(pages)
        unsafe room = MemberBuffer.memory(capacity)
        MemberPages(ground, valueBytes: bytes).begin(kind, seed: seed)
        let old = unsafe MemberForm(ground: Ground(flat, count: flatBytes), kind: kind)
        var at = Members.flatHeadBytes
        while at < flatBytes {
            let end = old.end(at)
            put(encoded: old.ground.bytes(at, end - at))
            at = end
        }
    }

    /// Converts a paged collection with few members left to the flat form.
    mutating func flatten(_ large: MemberReader, seed: UInt64) {
        begin(large.kind, seed: seed)
        let form = large.form
        large.eachPlace(0..<large.count) { at in
            put(encoded: form.ground.bytes(form.near(at), form.length(at)))
        }
    }
}
