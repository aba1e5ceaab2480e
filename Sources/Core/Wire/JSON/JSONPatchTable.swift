import Safety

/// The members of a merge patch, all levels of it, in one flat table that is looked up by name.
///
/// Comparing all pairs of names would take minutes, so names are hashed. The caller's hash has a
/// secret seed, so a client can't choose names that collide.
struct JSONPatchTable: ~Copyable {
    /// The null index. It is the parent of top-level members, and it ends a chain of siblings.
    static let none = -1

    /// Offsets have 32 bits, so that the table of a large patch stays in the processor's cache.
    struct Member {
        /// The name as sent, with its quotes.
        var name: Range<Int32>
        /// The decoded name. It is a range of `names`.
        var text: Range<Int32>
        /// The value as sent. For an object, only the first byte: objects are never copied whole.
        var value: Range<Int32>
        var hash: UInt32
        var parent: Int32
        var firstChild: Int32 = -1
        var nextSibling: Int32 = -1
        var nextInBucket: Int32 = -1
        /// The value offset of the target's last member with this name; 0 if none was found yet.
        var targetOffset: Int32 = 0
        var kind: JSONKind
        /// A later member of the patch has the same name and overrides this one.
        var isOverridden = false
    }

    private(set) var members: [Member] = []
    /// The first member of each chain of `nextInBucket`. The count is a power of two.
    private var buckets: [Int32] = []
    /// The names of all members, so that each is decoded once and not at each comparison.
    private var names: [UInt8] = []
    private var rootFirstChild: Int32 = -1
    /// The escapes in all names that were read or looked up.
    private var escapeCount = 0

    enum ReadResult: Equatable {
        case read
        case tooManyMembers
        case tooManyEscapes
        case invalid(offset: Int, reason: JSONFault)
    }

    /// Once this is true, `findMember` finds nothing.
    var hasTooManyEscapes: Bool { escapeCount > JSONString.escapesMax }

    /// Reads the patch, which must be an object. Call it once, before any other method.
    mutating func parse(_ patch: RawSpan, hash: JSONMergePatch.Hash) -> ReadResult {
        // The shortest member has five bytes, with its comma.
        members.reserveCapacity(min(patch.count / 5, JSONMergePatch.patchMembersMax))
        var cursor = JSONCursor(patch)
        guard cursor.skip(0x7B, else: .notAnObject) else { return Self.invalid(cursor) }
        var parent = Self.none
        var previous = Self.none
        var depth = 1
        var isFirst = true
        while true {
            cursor.skipWhitespace()
            if cursor.byte == 0x7D {
                cursor.at += 1
                depth -= 1
                if parent == Self.none { break }
                previous = parent
                parent = Int(members[parent].parent)
                isFirst = false
                continue
            }
            if !isFirst {
                guard cursor.skip(0x2C, else: .missingComma) else { return Self.invalid(cursor) }
                cursor.skipWhitespace()
            }
            guard members.count < JSONMergePatch.patchMembersMax else { return .tooManyMembers }
            guard let member = readMember(&cursor, parent: parent, depth: depth, hash: hash) else {
                return Self.invalid(cursor)
            }
            guard !hasTooManyEscapes else { return .tooManyEscapes }
            let index = members.count
            members.append(member)
            if previous != Self.none {
                members[previous].nextSibling = Int32(index)
            } else if parent != Self.none {
                members[parent].firstChild = Int32(index)
            } else {
                rootFirstChild = 0
            }
            if member.kind == .object {
                parent = index
                previous = Self.none
                depth += 1
                isFirst = true
            } else {
                previous = index
                isFirst = false
            }
        }
        cursor.skipWhitespace()
        guard cursor.at == cursor.end else {
            _ = cursor.fail(.trailingBytes, at: cursor.at)
            return Self.invalid(cursor)
        }
        fillBuckets()
        return .read
    }

    /// Reads a name and its value. For an object value, reads only the opening brace.
    private mutating func readMember(
        _ cursor: inout JSONCursor, parent: Int, depth: Int, hash: JSONMergePatch.Hash
    ) -> Member? {
        guard cursor.byte == 0x22 else {
            _ = cursor.fail(.missingName, at: cursor.at)
            return nil
        }
        let nameStart = cursor.at
        guard cursor.skipString() else { return nil }
        let name = nameStart..<cursor.at
        let nameHasEscapes = cursor.sawEscape
        guard cursor.skip(0x3A, else: .missingColon) else { return nil }
        cursor.skipWhitespace()
        let valueStart = cursor.at
        guard let kind = cursor.kind else {
            _ = cursor.fail(.unexpectedByte, at: cursor.at)
            return nil
        }
        if kind == .object {
            guard depth < JSONValidator.depthMax else {
                _ = cursor.fail(.tooDeep, at: cursor.at)
                return nil
            }
            cursor.at += 1
        } else {
            guard cursor.skipValue(depthMax: JSONValidator.depthMax - depth) else { return nil }
        }
        let start = names.count
        let quoted = cursor.bytes.extracting(name)
        if nameHasEscapes { escapeCount += JSONString.backslashCount(quoted) }
        Self.withDecodedName(of: quoted, hasEscapes: nameHasEscapes) { names.append(bytes: $0) }
        let text = start..<names.count
        let code = hash(UInt32(parent + 1), names.bytes.extracting(text))
        return Member(
            name: Range(narrowing: name), text: Range(narrowing: text),
            value: Range(narrowing: valueStart..<cursor.at),
            hash: UInt32(truncatingIfNeeded: code), parent: Int32(parent), kind: kind)
    }

    private static func invalid(_ cursor: JSONCursor) -> ReadResult {
        .invalid(offset: cursor.at, reason: cursor.fault)
    }

    // MARK: Looking up

    func firstChild(of parent: Int) -> Int {
        Int(parent == Self.none ? rootFirstChild : members[parent].firstChild)
    }

    /// The member of `parent` with this name. If the patch repeats the name, the last one.
    mutating func findMember(
        _ quoted: RawSpan, hasEscapes: Bool, in parent: Int, hash: JSONMergePatch.Hash
    ) -> Int {
        if hasEscapes { escapeCount += JSONString.backslashCount(quoted) }
        guard !hasTooManyEscapes else { return Self.none }
        return Self.withDecodedName(of: quoted, hasEscapes: hasEscapes) { name in
            let code = hash(UInt32(parent + 1), name)
            return findMember(name, hash: UInt32(truncatingIfNeeded: code), in: parent)
        }
    }

    mutating func setTargetOffset(_ offset: Int, of member: Int) {
        members[member].targetOffset = Int32(offset)
    }

    private func findMember(_ name: RawSpan, hash: UInt32, in parent: Int) -> Int {
        var index = Int(buckets[Int(hash) & (buckets.count - 1)])
        while index != Self.none {
            let member = members[index]
            if member.hash == hash, member.parent == parent,
                names.bytes.extracting(Range(widening: member.text)).equals(name)
            {
                break
            }
            index = Int(member.nextInBucket)
        }
        return index
    }

    /// Goes backwards, so that only the last member with a name enters a bucket.
    private mutating func fillBuckets() {
        var count = 16
        while count < 2 * members.count { count *= 2 }
        buckets = [Int32](repeating: Int32(Self.none), count: count)
        let names = names
        for index in members.indices.reversed() {
            let member = members[index]
            let name = names.bytes.extracting(Range(widening: member.text))
            guard findMember(name, hash: member.hash, in: Int(member.parent)) == Self.none else {
                members[index].isOverridden = true
                continue
            }
            let bucket = Int(member.hash) & (count - 1)
            members[index].nextInBucket = buckets[bucket]
            buckets[bucket] = Int32(index)
        }
    }

    /// Lends the decoded form of a valid name in quotes.
    private static func withDecodedName<Result>(
        of quoted: RawSpan, hasEscapes: Bool, _ body: (RawSpan) -> Result
    ) -> Result {
        guard hasEscapes else { return body(quoted.extracting(1..<quoted.count - 1)) }
        return ByteWriter.withScratch(capacity: quoted.count) { writer in
            _ = JSONString.writeDecoded(quoted, bytesMax: quoted.count, into: &writer)
            return body(writer.bytes())
        }
    }
}

extension Range<Int32> {
    init(narrowing range: Range<Int>) { self = Int32(range.lowerBound)..<Int32(range.upperBound) }
}

extension Range<Int> {
    init(widening range: Range<Int32>) { self = Int(range.lowerBound)..<Int(range.upperBound) }
}

extension JSONCursor {
    /// The kind of the value at the cursor, determined by its first byte.
    var kind: JSONKind? {
        JSONKind(of: bytes.extracting(droppingFirst: at).extracting(first: 1))
    }
}
