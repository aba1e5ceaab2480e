import Safety

/// The members of a merge patch, all levels of it, in one flat table that is looked up by name.
///
/// A patch and its target may each have a hundred thousand members, and comparing all pairs would
/// take hours. So names are hashed, sorted and searched. The hash only saves comparisons. If all
/// hashes collide, the lookup is still a binary search over the names.
struct JSONPatchTable: ~Copyable {
    /// The most members of a patch, over all levels. It limits a patch's memory to about 20 MB.
    /// Real patches have a handful.
    static let membersMax = 131_072

    /// The null index. It is the parent of top-level members, and it ends a chain of siblings.
    static let none = -1

    struct Member {
        /// The name as sent, with its quotes.
        var name: Range<Int>
        /// The decoded name. It is a range of `names`.
        var text: Range<Int>
        /// The value as sent. For an object, only the first byte: objects are never copied whole.
        var value: Range<Int>
        var hash: UInt64
        var parent: Int32
        var firstChild: Int32 = -1
        var nextSibling: Int32 = -1
        /// The range of the children in `order`.
        var childrenStart: Int32 = 0
        var childrenEnd: Int32 = 0
        /// The value offset of the target's last member with this name; 0 if none was found yet.
        var place = 0
        var kind: JSONKind
        /// A later member of the patch has the same name and overrides this one.
        var isOverridden = false
    }

    private(set) var members: [Member] = []
    /// Member indices, sorted by parent, hash, name and position in the patch.
    private var order: [Int32] = []
    /// The names of all members, so that each is decoded once and not at each comparison.
    private var names: [UInt8] = []
    private var rootFirstChild: Int32 = -1
    private var rootEnd = 0

    enum Reading: Equatable {
        case read
        case tooManyMembers
        case invalid(offset: Int, reason: JSONFault)
    }

    /// Reads the patch, which must be an object. Call it once, before any other method.
    mutating func read(_ patch: RawSpan) -> Reading {
        var cursor = JSONCursor(patch)
        guard cursor.skip(0x7B, else: .notAnObject) else { return Self.invalid(cursor) }
        var parent = Self.none
        var previous = Self.none
        var depth = 1
        var isFirst = true
        while true {
            cursor.skipSpace()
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
                cursor.skipSpace()
            }
            guard members.count < Self.membersMax else { return .tooManyMembers }
            guard let member = readMember(&cursor, parent: parent, depth: depth) else {
                return Self.invalid(cursor)
            }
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
        cursor.skipSpace()
        guard cursor.at == cursor.end else {
            _ = cursor.fail(.trailingBytes, at: cursor.at)
            return Self.invalid(cursor)
        }
        sort()
        return .read
    }

    /// Reads a name and its value. For an object value, reads only the opening brace.
    private mutating func readMember(_ cursor: inout JSONCursor, parent: Int, depth: Int) -> Member?
    {
        guard cursor.byte == 0x22 else {
            _ = cursor.fail(.missingName, at: cursor.at)
            return nil
        }
        let nameStart = cursor.at
        guard cursor.skipString() else { return nil }
        let name = nameStart..<cursor.at
        let nameHasEscapes = cursor.sawEscape
        guard cursor.skip(0x3A, else: .missingColon) else { return nil }
        cursor.skipSpace()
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
        let hash = Self.withText(of: cursor.bytes.extracting(name), hasEscapes: nameHasEscapes) {
            text in
            names.append(bytes: text)
            return Self.hash(text)
        }
        let text = start..<names.count
        return Member(
            name: name, text: text, value: valueStart..<cursor.at, hash: hash,
            parent: Int32(parent), kind: kind)
    }

    private static func invalid(_ cursor: JSONCursor) -> Reading {
        .invalid(offset: cursor.at, reason: cursor.fault)
    }

    // MARK: Looking up

    func firstChild(of parent: Int) -> Int {
        Int(parent == Self.none ? rootFirstChild : members[parent].firstChild)
    }

    /// The member of `parent` with this name. If the patch repeats the name, the last one.
    func find(_ quoted: RawSpan, hasEscapes: Bool, in parent: Int) -> Int {
        Self.withText(of: quoted, hasEscapes: hasEscapes) { find($0, in: parent) }
    }

    private func find(_ name: RawSpan, in parent: Int) -> Int {
        var low = parent == Self.none ? 0 : Int(members[parent].childrenStart)
        let end = parent == Self.none ? rootEnd : Int(members[parent].childrenEnd)
        if low == end { return Self.none }
        let hash = Self.hash(name)
        var high = end
        // Finds the first entry that is greater than `name`.
        while low < high {
            let middle = (low + high) / 2
            let index = Int(order[middle])
            let isGreater: Bool
            if members[index].hash != hash {
                isGreater = members[index].hash > hash
            } else {
                isGreater = compareName(of: index, with: name) > 0
            }
            if isGreater { high = middle } else { low = middle + 1 }
        }
        let start = parent == Self.none ? 0 : Int(members[parent].childrenStart)
        guard low > start else { return Self.none }
        let index = Int(order[low - 1])
        guard members[index].hash == hash, compareName(of: index, with: name) == 0 else {
            return Self.none
        }
        return index
    }

    mutating func note(place: Int, of member: Int) {
        members[member].place = place
    }

    // MARK: Names

    /// Lends the decoded form of a valid name in quotes.
    private static func withText<Result>(
        of quoted: RawSpan, hasEscapes: Bool, _ body: (RawSpan) -> Result
    ) -> Result {
        guard hasEscapes else { return body(quoted.extracting(1..<quoted.count - 1)) }
        let text = JSONString.decoded(quoted) ?? []
        return body(text.bytes)
    }

    /// FNV-1a.
    private static func hash(_ name: RawSpan) -> UInt64 {
        var hash: UInt64 = 0xCBF2_9CE4_8422_2325
        for i in 0..<name.count { hash = (hash ^ UInt64(name[i])) &* 0x100_0000_01B3 }
        return hash
    }

    private func compareName(of member: Int, with name: RawSpan) -> Int {
        let names = names
        return names.bytes.extracting(members[member].text).compare(name)
    }

    private func compareNames(_ one: Int, _ other: Int) -> Int {
        let names = names
        return compareName(of: one, with: names.bytes.extracting(members[other].text))
    }

    // MARK: Sorting

    private mutating func sort() {
        var sorted = [Int32](0..<Int32(members.count))
        sorted.sort { precedes(Int($0), Int($1)) }
        order = sorted
        var at = 0
        while at < order.count {
            let parent = Int(members[Int(order[at])].parent)
            let start = at
            while at < order.count, Int(members[Int(order[at])].parent) == parent {
                let index = Int(order[at])
                if at > start {
                    let before = Int(order[at - 1])
                    if members[before].hash == members[index].hash,
                        compareNames(before, index) == 0
                    {
                        members[before].isOverridden = true
                    }
                }
                at += 1
            }
            if parent == Self.none {
                rootEnd = at
            } else {
                members[parent].childrenStart = Int32(start)
                members[parent].childrenEnd = Int32(at)
            }
        }
    }

    private func precedes(_ a: Int, _ b: Int) -> Bool {
        if members[a].parent != members[b].parent { return members[a].parent < members[b].parent }
        if members[a].hash != members[b].hash { return members[a].hash < members[b].hash }
        let compared = compareNames(a, b)
        return compared == 0 ? a < b : compared < 0
    }
}

extension JSONCursor {
    /// The kind of the value at the cursor, judged by its first byte.
    var kind: JSONKind? {
        JSONKind(of: bytes.extracting(droppingFirst: at).extracting(first: 1))
    }
}
