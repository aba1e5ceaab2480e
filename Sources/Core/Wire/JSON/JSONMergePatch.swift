public import Safety

/// JSON merge patch, RFC 7396: what PATCH does to a stored value.
///
/// No tree is built for the target. It is walked twice: once to find the last occurrence of each
/// patched name, once to write. So for any input the time is linear in both sizes, times the
/// logarithm of the patch's member count. Members that the patch does not name keep their bytes and
/// their order. Replaced members keep their position, and new ones come last in the patch's order.
///
/// The RFC does not define repeated names. As in most parsers, the last occurrence wins, in the
/// patch and in the target. If the patch has that name, the result drops the other occurrences.
public enum JSONMergePatch {
    @frozen
    public enum Outcome: Equatable, Sendable {
        /// How many bytes of the output are the result.
        case merged(count: Int)
        /// The output is too small. `countMax` bytes are always enough.
        case tooLarge
        /// The patch has more than 131,072 members.
        case tooManyMembers
        case invalidPatch(offset: Int, reason: JSONFault)
        case invalidTarget(offset: Int, reason: JSONFault)
    }

    /// An upper bound for the result: each of its bytes comes from the patch or the target.
    @inlinable
    public static func countMax(
        patch: RawSpan, target: RawSpan
    ) -> Int { patch.count + target.count }

    /// Writes `target` with `patch` applied to `output`, which must not overlap either.
    ///
    /// As the RFC requires, a patch that is not an object replaces the target, and a target that is
    /// not an object counts as an empty object. The target is then read only as far as needed. To
    /// refuse these cases, check `JSONKind(of:)` first.
    public static func apply(
        _ patch: RawSpan, to target: RawSpan, into output: UnsafeMutableRawBufferPointer
    ) -> Outcome {
        var writer = unsafe JSONMergeWriter(ByteWriter(over: output))
        guard JSONKind(of: patch) == .object else {
            var cursor = JSONCursor(patch)
            cursor.skipSpace()
            let start = cursor.at
            var passed = cursor.skipValue(depthMax: JSONValidator.depthMax)
            let value = start..<cursor.at
            cursor.skipSpace()
            if passed, cursor.at < cursor.end {
                passed = cursor.fail(.trailingBytes, at: cursor.at)
            }
            guard passed else { return .invalidPatch(offset: cursor.at, reason: cursor.fault) }
            writer.put(patch, value)
            return writer.outcome
        }
        var table = JSONPatchTable()
        switch table.read(patch) {
        case .read: break
        case .tooManyMembers: return .tooManyMembers
        case .invalid(let offset, let reason):
            return .invalidPatch(offset: offset, reason: reason)
        }
        if JSONKind(of: target) == .object {
            var cursor = JSONCursor(target)
            guard findPlaces(in: target, &cursor, &table) else {
                return .invalidTarget(offset: cursor.at, reason: cursor.fault)
            }
            cursor.at = 0
            guard merge(target, &cursor, patch, table, &writer) else {
                return .invalidTarget(offset: cursor.at, reason: cursor.fault)
            }
        } else {
            writeFresh(JSONPatchTable.none, patch, table, &writer)
        }
        return writer.outcome
    }

    // MARK: The first walk

    /// For each member of the patch, records the value offset of the target's last member with that
    /// name. Descends into an object only if the patch does. Validates the whole target.
    ///
    /// If the target repeats a name, members inside an earlier occurrence record offsets too. The
    /// second walk recognises these offsets because they are smaller than their parent's.
    private static func findPlaces(
        in target: RawSpan, _ cursor: inout JSONCursor, _ table: inout JSONPatchTable
    ) -> Bool {
        var parent = JSONPatchTable.none
        var depth = 1
        guard cursor.skip(0x7B, else: .notAnObject) else { return false }
        var isFirst = true
        while true {
            cursor.skipSpace()
            if isFirst ? cursor.byte == 0x7D : cursor.byte != 0x2C {
                guard cursor.byte == 0x7D else {
                    return cursor.fail(.missingComma, at: cursor.at)
                }
                cursor.at += 1
                isFirst = false
                depth -= 1
                if parent == JSONPatchTable.none { break }
                parent = Int(table.members[parent].parent)
                continue
            }
            if !isFirst { cursor.at += 1 }
            isFirst = false
            cursor.skipSpace()
            guard cursor.byte == 0x22 else { return cursor.fail(.missingName, at: cursor.at) }
            let nameStart = cursor.at
            guard cursor.skipString() else { return false }
            let name = target.extracting(nameStart..<cursor.at)
            let found = table.find(name, hasEscapes: cursor.sawEscape, in: parent)
            guard cursor.skip(0x3A, else: .missingColon) else { return false }
            cursor.skipSpace()
            if found != JSONPatchTable.none {
                table.note(place: cursor.at, of: found)
                if table.members[found].kind == .object, cursor.byte == 0x7B {
                    // The depth never exceeds that of the patch, which is bounded.
                    cursor.at += 1
                    parent = found
                    depth += 1
                    isFirst = true
                    continue
                }
            }
            guard cursor.skipValue(depthMax: JSONValidator.depthMax - depth) else { return false }
        }
        cursor.skipSpace()
        return cursor.at == cursor.end || cursor.fail(.trailingBytes, at: cursor.at)
    }

    // MARK: The second walk

    /// Writes the target with the patch's members merged in. Returns false only if the target
    /// changed between the two passes.
    private static func merge(
        _ target: RawSpan, _ cursor: inout JSONCursor,
        _ patch: RawSpan, _ table: borrowing JSONPatchTable, _ writer: inout JSONMergeWriter
    ) -> Bool {
        var parent = JSONPatchTable.none
        guard cursor.skip(0x7B, else: .notAnObject) else { return false }
        writer.put(0x7B)
        while !writer.isFull {
            cursor.skipSpace()
            if cursor.byte == 0x2C {
                cursor.at += 1
                cursor.skipSpace()
            }
            if cursor.byte == 0x7D {
                cursor.at += 1
                writeNew(in: parent, patch, table, &writer)
                writer.put(0x7D)
                if parent == JSONPatchTable.none { return true }
                parent = Int(table.members[parent].parent)
                continue
            }
            guard cursor.byte == 0x22 else { return cursor.fail(.missingName, at: cursor.at) }
            let nameStart = cursor.at
            guard cursor.skipString() else { return false }
            let name = nameStart..<cursor.at
            let found = table.find(
                target.extracting(name), hasEscapes: cursor.sawEscape, in: parent)
            guard cursor.skip(0x3A, else: .missingColon) else { return false }
            cursor.skipSpace()
            let place = cursor.at
            if found != JSONPatchTable.none, table.members[found].place == place,
                table.members[found].kind == .object, cursor.byte == 0x7B
            {
                writer.putName(target, name)
                writer.put(0x7B)
                cursor.at += 1
                parent = found
                continue
            }
            // The first walk checked the depth. This walk only skips the value.
            guard cursor.skipValue(depthMax: JSONValidator.depthMax) else { return false }
            if found == JSONPatchTable.none {
                writer.putComma()
                writer.put(target, nameStart..<cursor.at)
            } else if table.members[found].place == place, table.members[found].kind != .null {
                writer.putName(target, name)
                writeValue(found, patch, table, &writer)
            }
        }
        return true
    }

    /// Appends those members of the patch's `parent` that the target's object of that name lacks.
    private static func writeNew(
        in parent: Int, _ patch: RawSpan, _ table: borrowing JSONPatchTable,
        _ writer: inout JSONMergeWriter
    ) {
        let parentPlace = parent == JSONPatchTable.none ? 0 : table.members[parent].place
        var index = table.firstChild(of: parent)
        while index != JSONPatchTable.none {
            let isNew = table.members[index].place <= parentPlace
            if isNew, table.members[index].kind != .null, !table.members[index].isOverridden {
                writer.putName(patch, table.members[index].name)
                writeValue(index, patch, table, &writer)
            }
            index = Int(table.members[index].nextSibling)
        }
    }

    private static func writeValue(
        _ index: Int, _ patch: RawSpan, _ table: borrowing JSONPatchTable,
        _ writer: inout JSONMergeWriter
    ) {
        if table.members[index].kind == .object {
            writeFresh(index, patch, table, &writer)
        } else {
            writer.put(patch, table.members[index].value)
        }
    }

    /// Writes a patch object that has no counterpart in the target. Omits null members at every
    /// level.
    private static func writeFresh(
        _ top: Int, _ patch: RawSpan, _ table: borrowing JSONPatchTable,
        _ writer: inout JSONMergeWriter
    ) {
        var parent = top
        var index = table.firstChild(of: top)
        writer.put(0x7B)
        while !writer.isFull {
            if index == JSONPatchTable.none {
                writer.put(0x7D)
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
            writer.putName(patch, table.members[index].name)
            if table.members[index].kind == .object {
                writer.put(0x7B)
                parent = index
                index = table.firstChild(of: index)
            } else {
                writer.put(patch, table.members[index].value)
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

    mutating func put(_ byte: UInt8) {
        guard output.hasRoom(1) else {
            isFull = true
            return
        }
        output.write(byte: byte)
    }

    mutating func put(_ text: RawSpan, _ range: Range<Int>) {
        guard output.hasRoom(range.count) else {
            isFull = true
            return
        }
        output.write(text.extracting(range))
    }

    /// Writes a comma, unless the next member is the first of its object. Checking the last byte is
    /// enough, because no value ends in an opening brace.
    mutating func putComma() {
        if let last = output.bytes().last, last != 0x7B { put(0x2C) }
    }

    mutating func putName(_ text: RawSpan, _ name: Range<Int>) {
        putComma()
        put(text, name)
        put(0x3A)
    }
}
