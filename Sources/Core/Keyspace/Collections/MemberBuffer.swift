import Glibc
import Safety

/// A collection in its own buffer, used to edit small collections and to build new ones.
///
/// The buffer is reused, so a change allocates nothing.
///
/// It is safe because it owns its memory, and reaches it through a `ByteView`.
@safe
public struct MemberBuffer: ~Copyable {
    /// Above either limit a collection becomes paged, because scanning or copying it would take too
    /// long.
    public static let flatCountMax = 128
    public static let flatBytesMax = 16 << 10
    /// Edits of up to `flatBytesMin` bytes never create a paged collection. A paged collection
    /// takes at least `pagedBytesMin`.
    public static let flatBytesMin = 2 * flatCountMax
    public static let pagedBytesMin = MemberPages.valueBytes(pages: 8)
    /// The most buffer memory that is kept for reuse.
    private static let keptBytesMax = 256 << 10

    private var storage: UnsafeMutableRawPointer
    private var capacity = 4096
    private var bytes = 0
    private var seed: UInt64 = 0
    public private(set) var kind = ValueKind.set

    public init() { unsafe storage = MemberBuffer.allocate(capacity) }

    deinit { unsafe free(storage) }

    /// `realloc` can move a large block without copying it.
    private static func allocate(_ bytes: Int, replacing old: UnsafeMutableRawPointer? = nil)
        -> UnsafeMutableRawPointer
    {
        guard let memory = unsafe realloc(old, bytes) else {
            invariantBroken("no memory for a collection")
        }
        return unsafe memory
    }

    private var view: ByteView {
        @inline(__always) @_lifetime(borrow self) get { unsafe ByteView(storage, count: capacity) }
    }
    private var encoding: MemberEncoding {
        @inline(__always) @_lifetime(borrow self) get { MemberEncoding(view: view, kind: kind) }
    }
    private var isPaged: Bool { view.u8(0) & Members.pagedMark != 0 }
    private var paged: PagedMembers {
        @inline(__always) @_lifetime(borrow self) get {
            PagedMembers(view.prefix(bytes), kind: kind)
        }
    }

    public var count: Int { @inline(__always) get { isPaged ? paged.count : view.u8(1) } }

    /// The memory that the members take; 0 before `reset`.
    public var usedBytes: Int { unsafe bytes == 0 ? 0 : members.usedBytes }

    /// The bytes to store as the record's value. Valid until the next change.
    public var value: UnsafeRawBufferPointer {
        let all = unsafe UnsafeRawBufferPointer(start: storage, count: bytes)
        return unsafe all.bytes.extracting(0..<Members.usedBytes(of: all.bytes)).unsafeBuffer
    }

    public var members: Members {
        unsafe Members(UnsafeRawBufferPointer(start: storage, count: bytes))
    }

    /// Starts an empty collection. The seed determines where members are stored, and is secret and
    /// random.
    public mutating func reset(to kind: ValueKind, seed: UInt64) {
        if capacity > MemberBuffer.keptBytesMax {
            unsafe free(storage)
            capacity = 4096
            unsafe storage = MemberBuffer.allocate(capacity)
        }
        self.kind = kind
        self.seed = seed
        bytes = Members.flatHeadBytes
        view.put8(0, Int(kind.rawValue))
        view.put8(1, 0)
    }

    /// Begins with a copy of a small collection.
    mutating func reset(copying small: MemberReader, seed: UInt64) {
        reset(to: small.kind, seed: seed)
        guard small.count > 0 else { return }
        reserve(small.valueBytes)
        view.write(at: 0, small.view.bytes(at: 0, count: small.valueBytes))
        bytes = small.valueBytes
    }

    private mutating func reserve(_ need: Int) {
        guard need > capacity else { return }
        let larger = max(need, capacity * 2)
        unsafe storage = MemberBuffer.allocate(larger, replacing: storage)
        capacity = larger
    }

    /// Adds or replaces a member encoded by `MemberEncoding`. Returns true if its name is new.
    ///
    /// `isNew` promises that no member has this name yet, which saves the search.
    @discardableResult
    public mutating func put(encoded member: RawSpan, isNew: Bool = false) -> Bool {
        let before = count
        if isPaged {
            while case .needs(let pages) = paged.put(member, isNew: isNew) { grow(byPages: pages) }
            return count > before
        }
        let new = unsafe MemberEncoding(view: ByteView(reading: member), kind: kind)
        let old =
            isNew ? nil : encoding.find(new.name(at: 0), from: Members.flatHeadBytes, to: bytes)
        let more = member.count - (old.map { $0.end - $0.at } ?? 0)
        if bytes + more > MemberBuffer.flatBytesMax
            || old == nil && before == MemberBuffer.flatCountMax
        {
            convertToPaged()
            return put(encoded: member, isNew: isNew)
        }
        reserve(bytes + member.count)
        if new.expiry(ofMember: 0) != 0 { view.put8(0, view.u8(0) | Members.expiriesMark) }
        if let old, kind != .sortedSet {
            view.move(from: old.end, to: old.at + member.count, count: bytes - old.end)
            view.write(at: old.at, member)
            bytes += more
            return false
        }
        if let old { removeBytes(from: old.at, to: old.end) }
        var at = bytes
        if kind == .sortedSet {
            let searchKey = MemberTree.scoreKey(new.score(ofMember: 0), name: new.name(at: 0))
            at = encoding.position(of: searchKey, from: Members.flatHeadBytes, to: bytes).at
            view.move(from: at, to: at + member.count, count: bytes - at)
        }
        view.write(at: at, member)
        bytes += member.count
        if old == nil { view.put8(1, before + 1) }
        return old == nil
    }

    /// Like `put(encoded:)`, but takes the member's parts.
    @discardableResult
    public mutating func put(
        _ name: RawSpan, value: RawSpan = RawSpan(), score: Double = 0, expiresAtMs: Int64 = 0,
        isNew: Bool = false
    ) -> Bool {
        let bytesMax = MemberEdits.bytesMax(name: name.count, value: value.count)
        return unsafe withUnsafeTemporaryAllocation(byteCount: bytesMax, alignment: 8) { memory in
            let scratch = unsafe ByteView(memory.baseAddress, count: memory.count)
            var end = MemberEncoding.write(name, into: scratch, at: 0)
            if kind == .hash {
                end = MemberEncoding.write(expiresAtMs: expiresAtMs, into: scratch, at: end)
                end = MemberEncoding.write(value, into: scratch, at: end)
            } else if kind == .sortedSet {
                end = MemberEncoding.write(score, into: scratch, at: end)
            }
            return put(encoded: scratch.bytes(at: 0, count: end), isNew: isNew)
        }
    }

    /// Returns true if the member existed.
    @discardableResult
    public mutating func remove(_ name: RawSpan) -> Bool {
        if isPaged { return unsafe paged.remove(name) != .done(0, isChanged: false) }
        guard let old = encoding.find(name, from: Members.flatHeadBytes, to: bytes)
        else { return false }
        removeBytes(from: old.at, to: old.end)
        view.put8(1, view.u8(1) - 1)
        return true
    }

    private mutating func removeBytes(from at: Int, to end: Int) {
        view.move(from: end, to: at, count: bytes - end)
        bytes -= end - at
    }

    // MARK: Pages

    private mutating func grow(byPages pages: Int) {
        let capacity = paged.pages.capacity
        let need = MemberPages.valueBytes(pages: capacity + max(pages, capacity / 2))
        reserve(need)
        bytes = need
    }

    /// Converts the flat collection to the paged form.
    private mutating func convertToPaged() {
        let flat = unsafe storage
        let flatBytes = bytes
        defer { unsafe free(flat) }
        let pages = 4 + flatBytes / (MemberPages.pageBytes / 2)
        capacity = max(4096, MemberPages.valueBytes(pages: pages))
        bytes = MemberPages.valueBytes(pages: pages)
        unsafe storage = MemberBuffer.allocate(capacity)
        paged.pages.initialize(kind, seed: seed)
        let old = unsafe MemberEncoding(view: ByteView(flat, count: flatBytes), kind: kind)
        var at = Members.flatHeadBytes
        while at < flatBytes {
            let end = old.memberEnd(at: at)
            put(encoded: old.view.bytes(at: at, count: end - at), isNew: true)
            at = end
        }
    }

    /// Converts a paged collection with few members left to the flat form.
    mutating func convertToFlat(_ large: MemberReader, seed: UInt64) {
        reset(to: large.kind, seed: seed)
        let encoding = large.encoding
        large.forEachOffset(0..<large.count) { at in
            put(
                encoded: encoding.view.bytes(
                    at: encoding.dataOffset(at: at), count: encoding.encodedSize(ofMemberAt: at)),
                isNew: true)
        }
    }
}
