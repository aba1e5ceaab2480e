import Keyspace
import Safety
import Wire

/// A hash, a set or a sorted set as JSON: an object, an array of strings, an array of
/// `{"member":"alice","score":1500}` with the lowest score first.
///
/// As in a list, all strings are shown in base64 if one of them is not text. `LossyJSONString`
/// writes the field names of a hash, as it does keys.
enum MembersText {
    private static let memberName: StaticString = "{\"member\":"
    private static let scoreName: StaticString = ",\"score\":"
    private static let bracesCount = 2
    /// Field names that are not UTF-8 are converted a character at a time. A hash with more bytes
    /// of them is not measured further, and gets a length that is beyond every limit.
    private static let looseBytesMax = 256 * 1024

    /// The size of the value as JSON, and whether its strings are in base64.
    static func byteCount(_ value: RawSpan) -> (count: Int, isEncoded: Bool) {
        let members = unsafe Members(value.unsafeBuffer)
        let isText = unsafe isText(members)
        var count = bracesCount + max(0, members.count - 1)
        var looseBytes = 0
        unsafe members.forEach(0..<members.count) { member in
            switch members.kind {
            case .hash:
                if !UTF8Text.isValid(member.name) {
                    looseBytes += member.name.count
                }
                if looseBytes > looseBytesMax { return }
                count += LossyJSONString.encodedCount(member.name) + 1
                count += stringByteCount(member.value, isText: isText)
            case .sortedSet:
                count += memberName.utf8CodeUnitCount + scoreName.utf8CodeUnitCount + 1
                count += stringByteCount(member.name, isText: isText)
                withScoreText(member.score) { count += $0.count }
            default: count += stringByteCount(member.name, isText: isText)
            }
        }
        return (looseBytes > looseBytesMax ? Int.max / 2 : count, !isText)
    }

    /// Returns whether the strings are written in base64.
    static func write(_ value: RawSpan, into writer: inout ByteWriter) -> Bool {
        let members = unsafe Members(value.unsafeBuffer)
        let isText = unsafe isText(members)
        let isObject = members.kind == .hash
        writer.write(byte: UInt8(ascii: isObject ? "{" : "["))
        var isFirst = true
        unsafe members.forEach(0..<members.count) { member in
            if !isFirst { writer.write(byte: UInt8(ascii: ",")) }
            isFirst = false
            switch members.kind {
            case .hash:
                LossyJSONString.write(member.name, into: &writer)
                writer.write(byte: UInt8(ascii: ":"))
                writeString(member.value, isText: isText, into: &writer)
            case .sortedSet:
                writer.write(memberName)
                writeString(member.name, isText: isText, into: &writer)
                writer.write(scoreName)
                withScoreText(member.score) { writer.write($0) }
                writer.write(byte: UInt8(ascii: "}"))
            default: writeString(member.name, isText: isText, into: &writer)
            }
        }
        writer.write(byte: UInt8(ascii: isObject ? "}" : "]"))
        return !isText
    }

    // MARK: Changes

    /// Writes `{"name":V}` for each added or changed member. V is a field's value, a score, or
    /// `true`. For a removed member it is `null`.
    static func writeChanges(_ edits: RawSpan, kind: ValueKind, into writer: inout ByteWriter) {
        writer.write(byte: UInt8(ascii: "{"))
        var offset = 0
        while let edit = MemberEdits.decodeEdit(edits, kind: kind, at: &offset) {
            LossyJSONString.write(edit.member.name, into: &writer)
            writer.write(byte: UInt8(ascii: ":"))
            if edit.isRemoval {
                writer.write(removed)
            } else if kind == .hash {
                LossyJSONString.write(edit.member.value, into: &writer)
            } else if kind == .sortedSet {
                withScoreText(edit.member.score) { writer.write($0) }
            } else {
                writer.write(added)
            }
            if offset < edits.count { writer.write(byte: UInt8(ascii: ",")) }
        }
        writer.write(byte: UInt8(ascii: "}"))
    }

    static func changesByteCount(_ edits: RawSpan, kind: ValueKind) -> Int {
        var count = bracesCount
        var offset = 0
        while let edit = MemberEdits.decodeEdit(edits, kind: kind, at: &offset) {
            count += LossyJSONString.encodedCount(edit.member.name) + 1
            if edit.isRemoval {
                count += removed.utf8CodeUnitCount
            } else if kind == .hash {
                count += LossyJSONString.encodedCount(edit.member.value)
            } else if kind == .sortedSet {
                withScoreText(edit.member.score) { count += $0.count }
            } else {
                count += added.utf8CodeUnitCount
            }
            if offset < edits.count { count += 1 }
        }
        return count
    }

    private static let removed: StaticString = "null"
    private static let added: StaticString = "true"

    @unsafe private static func isText(_ members: Members) -> Bool {
        var isText = true
        unsafe members.forEach(0..<members.count) { member in
            guard isText else { return }
            let shown = members.kind == .hash ? member.value : member.name
            isText = UTF8Text.isValid(shown)
        }
        return isText
    }

    static func stringByteCount(_ bytes: RawSpan, isText: Bool) -> Int {
        isText ? JSONString.encodedCount(bytes) : Base64.encodedCount(bytes.count, .standard) + 2
    }

    static func writeString(_ bytes: RawSpan, isText: Bool, into writer: inout ByteWriter) {
        if isText { return JSONString.write(bytes, into: &writer) }
        writer.write(byte: 0x22)
        Base64.write(bytes, .standard, into: &writer)
        writer.write(byte: 0x22)
    }

    /// JSON has no infinite numbers: they are strings.
    private static func withScoreText(_ score: Double, _ body: (RawSpan) -> Void) {
        if abs(score) < 0x1p53, score == score.rounded(.towardZero) {
            return RESPNumber.withText(of: score, body)
        }
        guard score.isInfinite else {
            // The shortest digits that give the number back. printf takes several times as long.
            return score.description.withBytes(body)
        }
        let text: StaticString = score < 0 ? "\"-inf\"" : "\"inf\""
        body(text.bytes)
    }
}
