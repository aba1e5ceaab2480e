public import Safety

/// JSON merge patch, RFC 7396: what PATCH does to a stored value.
///
/// No tree is built for the target. One walk records where its members are and which of them the
/// patch names, and the result is copied together from these records. So each text is parsed once.
/// Members that the patch does not name keep their bytes and their order. Replaced members keep
/// their position, and new ones come last in the patch's order.
///
/// The RFC does not define repeated names. As in most parsers, the last occurrence wins, in the
/// patch and in the target. If the patch has that name, the result drops the other occurrences.
public enum JSONMergePatch {
    /// A merge is one step of its shard, and the target alone may take most of that step's time.
    public static let patchBytesMax = 1 << 20
    /// The most members of a patch, over all levels. A member that is looked up costs far more than
    /// its bytes. Real patches have a handful.
    public static let patchMembersMax = 32_768
    /// The most members of the target that are looked up: those of the objects that the patch
    /// changes. Members of other objects, and all that is inside arrays, don't count.
    public static let targetMembersMax = 100_000

    /// Hashes a name together with a number for its object. A client must not be able to predict it.
    public typealias Hash = (_ object: UInt32, _ name: RawSpan) -> UInt64

    @frozen
    public enum Outcome: Equatable, Sendable {
        /// How many bytes of the output are the result.
        case merged(count: Int)
        /// The output is too small. `resultBytesMax` bytes are always enough.
        case tooLarge
        /// See `patchMembersMax`.
        case tooManyMembers
        /// See `targetMembersMax`.
        case tooManyTargetMembers
        /// The names that had to be compared have more than `JSONString.escapesMax` escapes.
        case tooManyEscapes
        case invalidPatch(offset: Int, reason: JSONFault)
        case invalidTarget(offset: Int, reason: JSONFault)
    }

    /// An upper bound for the result: each of its bytes comes from the patch or the target.
    @inlinable
    public static func resultBytesMax(
        patch: RawSpan, target: RawSpan
    ) -> Int { patch.count + target.count }

    /// Writes `target` with `patch` applied to `output`, which must not overlap either.
    ///
    /// As the RFC requires, a patch that is not an object replaces the target, and a target that is
    /// not an object counts as an empty object. The target is then read only as far as needed. To
    /// refuse these cases, check `JSONKind(of:)` first.
    public static func apply(
        _ patch: RawSpan, to target: RawSpan, into output: UnsafeMutableRawBufferPointer,
        hash: Hash
    ) -> Outcome {
        guard max(patch.count, target.count) <= Int32.max else { return .tooLarge }
        var writer = unsafe JSONMergeWriter(ByteWriter(over: output))
        guard JSONKind(of: patch) == .object else {
            var cursor = JSONCursor(patch)
            cursor.skipWhitespace()
            let start = cursor.at
            var isValid = cursor.skipValue(depthMax: JSONValidator.depthMax)
            let value = start..<cursor.at
            cursor.skipWhitespace()
            if isValid, cursor.at < cursor.end {
                isValid = cursor.fail(.trailingBytes, at: cursor.at)
            }
            guard isValid else { return .invalidPatch(offset: cursor.at, reason: cursor.fault) }
            writer.write(patch, Range(narrowing: value))
            return writer.outcome
        }
        var table = JSONPatchTable()
        switch table.parse(patch, hash: hash) {
        case .read: break
        case .tooManyMembers: return .tooManyMembers
        case .tooManyEscapes: return .tooManyEscapes
        case .invalid(let offset, let reason):
            return .invalidPatch(offset: offset, reason: reason)
        }
        if JSONKind(of: target) == .object {
            var parts: [Part] = []
            if let refusal = splitIntoParts(target, table: &table, hash: hash, into: &parts) {
                return refusal
            }
            writeMerged(parts, of: target, patch: patch, table: table, into: &writer)
        } else {
            writePatchObject(JSONPatchTable.none, patch: patch, table: table, into: &writer)
        }
        return writer.outcome
    }

    // MARK: Reading the target

    /// A piece of the target, in an object that the patch changes.
    private enum Part {
        /// Members that the patch does not name, with only a comma between them.
        case kept(Range<Int32>)
        /// The patch has this member. The last field is the offset of its value in the target.
        case named(member: Int32, name: Range<Int32>, valueOffset: Int32)
        /// The same, and both values are objects. Its parts follow, up to an `end`.
        case entered(member: Int32, name: Range<Int32>, valueOffset: Int32)
        case end
    }

    /// Lists the parts, and records for each member of the patch the value offset of the target's
    /// last member with that name. Validates the whole target. Returns nil, or why it gave up.
    ///
    /// If the target repeats a name, members inside an earlier occurrence record offsets too.
    /// `writeAddedMembers` recognises these offsets because they are smaller than their parent's.
    private static func splitIntoParts(
        _ target: RawSpan, table: inout JSONPatchTable, hash: Hash, into parts: inout [Part]
    ) -> Outcome? {
        var cursor = JSONCursor(target)
        var parent = JSONPatchTable.none
        var depth = 1
        var memberCount = 0
        guard cursor.skip(0x7B, else: .notAnObject) else { return invalidTarget(cursor) }
        var isFirst = true
        while true {
            cursor.skipWhitespace()
            if isFirst ? cursor.byte == 0x7D : cursor.byte != 0x2C {
                guard cursor.skip(0x7D, else: .missingComma) else { return invalidTarget(cursor) }
                parts.append(.end)
                isFirst = false
                depth -= 1
                if parent == JSONPatchTable.none { break }
                parent = Int(table.members[parent].parent)
                continue
            }
            if !isFirst { cursor.at += 1 }
            isFirst = false
            memberCount += 1
            guard memberCount <= targetMembersMax else { return .tooManyTargetMembers }
            cursor.skipWhitespace()
            guard cursor.byte == 0x22 else {
                _ = cursor.fail(.missingName, at: cursor.at)
                return invalidTarget(cursor)
            }
            let nameStart = cursor.at
            guard cursor.skipString() else { return invalidTarget(cursor) }
            let name = Range(narrowing: nameStart..<cursor.at)
            let found = table.findMember(
                target.extracting(nameStart..<cursor.at), hasEscapes: cursor.sawEscape, in: parent,
                hash: hash)
            guard !table.hasTooManyEscapes else { return .tooManyEscapes }
            guard cursor.skip(0x3A, else: .missingColon) else { return invalidTarget(cursor) }
            cursor.skipWhitespace()
            if found != JSONPatchTable.none {
                table.setTargetOffset(cursor.at, of: found)
                let valueOffset = Int32(cursor.at)
                if table.members[found].kind == .object, cursor.byte == 0x7B {
                    parts.append(
                        .entered(member: Int32(found), name: name, valueOffset: valueOffset))
                    // The depth never exceeds that of the patch, which is bounded.
                    cursor.at += 1
                    parent = found
                    depth += 1
                    isFirst = true
                    continue
                }
                parts.append(.named(member: Int32(found), name: name, valueOffset: valueOffset))
            }
            guard cursor.skipValue(depthMax: JSONValidator.depthMax - depth) else {
                return invalidTarget(cursor)
            }
            if found == JSONPatchTable.none {
                appendKept(name.lowerBound..<Int32(cursor.at), to: &parts)
            }
        }
        cursor.skipWhitespace()
        if cursor.at == cursor.end { return nil }
        return .invalidTarget(offset: cursor.at, reason: .trailingBytes)
    }

    private static func appendKept(_ member: Range<Int32>, to parts: inout [Part]) {
        if case .kept(let before) = parts.last, before.upperBound + 1 == member.lowerBound {
            parts[parts.count - 1] = .kept(before.lowerBound..<member.upperBound)
        } else {
            parts.append(.kept(member))
        }
    }

    private static func invalidTarget(_ cursor: JSONCursor) -> Outcome {
        .invalidTarget(offset: cursor.at, reason: cursor.fault)
    }

    // MARK: Writing the result

    /// Writes the target with the patch's members merged in.
    private static func writeMerged(
        _ parts: [Part], of target: RawSpan, patch: RawSpan, table: borrowing JSONPatchTable,
        into writer: inout JSONMergeWriter
    ) {
        var parent = JSONPatchTable.none
        // How many of the open objects are left out, because a later member has the same name.
        var droppedDepth = 0
        writer.write(0x7B)
        for part in parts {
            switch part {
            case .entered(let member, let name, let valueOffset):
                guard droppedDepth == 0, table.members[Int(member)].targetOffset == valueOffset
                else {
                    droppedDepth += 1
                    continue
                }
                writer.writeName(target, name)
                writer.write(0x7B)
                parent = Int(member)
            case .end where droppedDepth > 0: droppedDepth -= 1
            case _ where droppedDepth > 0: continue
            case .end:
                writeAddedMembers(of: parent, patch: patch, table: table, into: &writer)
                writer.write(0x7D)
                if parent != JSONPatchTable.none { parent = Int(table.members[parent].parent) }
            case .kept(let members):
                writer.writeCommaIfNeeded()
                writer.write(target, members)
            case .named(let member, let name, let valueOffset):
                let index = Int(member)
                guard table.members[index].targetOffset == valueOffset,
                    table.members[index].kind != .null
                else { continue }
                writer.writeName(target, name)
                writeValue(ofMember: index, patch: patch, table: table, into: &writer)
            }
        }
    }

    /// Appends those members of the patch's `parent` that the target's object of that name lacks.
    private static func writeAddedMembers(
        of parent: Int, patch: RawSpan, table: borrowing JSONPatchTable,
        into writer: inout JSONMergeWriter
    ) {
        let parentOffset = parent == JSONPatchTable.none ? 0 : table.members[parent].targetOffset
        var index = table.firstChild(of: parent)
        while index != JSONPatchTable.none {
            let isNew = table.members[index].targetOffset <= parentOffset
            if isNew, table.members[index].kind != .null, !table.members[index].isOverridden {
                writer.writeName(patch, table.members[index].name)
                writeValue(ofMember: index, patch: patch, table: table, into: &writer)
            }
            index = Int(table.members[index].nextSibling)
        }
    }

    private static func writeValue(
        ofMember index: Int, patch: RawSpan, table: borrowing JSONPatchTable,
        into writer: inout JSONMergeWriter
    ) {
        if table.members[index].kind == .object {
            writePatchObject(index, patch: patch, table: table, into: &writer)
        } else {
            writer.write(patch, table.members[index].value)
        }
    }

    /// Writes a patch object that has no counterpart in the target. Omits null members at every
    /// level.
    private static func writePatchObject(
        _ top: Int, patch: RawSpan, table: borrowing JSONPatchTable,
        into writer: inout JSONMergeWriter
    ) {
        var parent = top
        var index = table.firstChild(of: top)
        writer.write(0x7B)
        while !writer.isFull {
            if index == JSONPatchTable.none {
                writer.write(0x7D)
                if parent == top { return }
                index = Int(table.members[parent].nextSibling)
                parent = Int(table.members[parent].parent)
                continue
            }
            let next = Int(table.members[index].nextSibling)
            if table.members[index].kind == .null || table.members[index].isOverridden {
                index = next
                continue
            }
            writer.writeName(patch, table.members[index].name)
            if table.members[index].kind == .object {
                writer.write(0x7B)
                parent = index
                index = table.firstChild(of: index)
            } else {
                writer.write(patch, table.members[index].value)
                index = next
            }
        }
    }
}

/// Writes the result. When the output is full, it only records the overflow.
private struct JSONMergeWriter: ~Escapable {
    private var output: ByteWriter
    private(set) var isFull = false

    @_lifetime(copy output)
    init(_ output: ByteWriter) {
        self.output = output
    }

    var outcome: JSONMergePatch.Outcome { isFull ? .tooLarge : .merged(count: output.count) }

    mutating func write(_ byte: UInt8) {
        guard output.hasCapacity(1) else {
            isFull = true
            return
        }
        output.write(byte: byte)
    }

    mutating func write(_ text: RawSpan, _ range: Range<Int32>) {
        guard output.hasCapacity(range.count) else {
            isFull = true
            return
        }
        output.write(text.extracting(Range(widening: range)))
    }

    /// Writes a comma, unless the next member is the first of its object. Checking the last byte is
    /// enough, because no value ends in an opening brace.
    mutating func writeCommaIfNeeded() {
        if let last = output.bytes().last, last != 0x7B { write(0x2C) }
    }

    mutating func writeName(_ text: RawSpan, _ name: Range<Int32>) {
        writeCommaIfNeeded()
        write(text, name)
        write(0x3A)
    }
}
