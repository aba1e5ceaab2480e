import Keyspace
import Safety
import Wire

/// A merge patch on a hash, which HTTP shows as an object of strings.
extension Shard {
    /// The encoding overhead of one field's edit, beyond its name and value.
    private static var overheadBytes: Int { MemberEdits.bytesMax(name: 0) }

    /// About as many as a user's HSET takes. Each costs a microsecond, all in one step.
    private static var patchedFieldsMax: Int { 16_384 }

    /// Gives fields other values, and removes those that the patch says are `null`. A number or an object
    /// becomes its text, as a Redis client would write it.
    @unsafe mutating func patchHashFields(_ command: consuming Command, with patch: RawSpan)
        -> Outcome
    {
        guard JSONKind(of: patch) == .object else {
            return .error(
                .conflict, "A patch for a hash must be an object: or replace the hash with PUT")
        }
        // The shortest member has six bytes, with its comma.
        let bytes = patch.count + (patch.count / 5 + 1) * Self.overheadBytes
        return unsafe withUnsafeTemporaryAllocation(byteCount: bytes + patch.count, alignment: 8) {
            [command] memory in
            unsafe patchHashFields(
                command, with: patch, buffer: .init(rebasing: memory[..<bytes]),
                text: .init(rebasing: memory[bytes...]))
        }
    }

    /// `buffer` takes the edits, and `text` one decoded member at a time.
    private mutating func patchHashFields(
        _ command: consuming Command, with patch: RawSpan, buffer: UnsafeMutableRawBufferPointer,
        text: UnsafeMutableRawBufferPointer
    ) -> Outcome {
        var edits = unsafe MemberEdits(in: buffer)
        var members = JSONMembers(patch)
        reading: while true {
            switch members.next() {
            case .end: break reading
            case .invalid(let offset, let reason):
                return Outcome(status: .badRequest, body: .notJSON(offset, reason))
            case .member(let member):
                guard edits.count < Self.patchedFieldsMax else {
                    return .error(
                        .contentTooLarge,
                        "A patch for a hash may have at most 16384 fields: apply it in parts")
                }
                let name = patch.extracting(member.name)
                let value = patch.extracting(member.value)
                let nameCount = unsafe JSONString.decode(name, into: text) ?? 0
                let field = unsafe UnsafeRawBufferPointer(rebasing: text[..<nameCount])
                if JSONKind(of: value) == .null {
                    unsafe edits.remove(field.bytes)
                } else if JSONKind(of: value) == .string {
                    let rest = unsafe UnsafeMutableRawBufferPointer(rebasing: text[nameCount...])
                    let count = unsafe JSONString.decode(value, into: rest) ?? 0
                    unsafe edits.put(field.bytes, value: rest.bytes.extracting(..<count))
                } else {
                    unsafe edits.put(field.bytes, value: value)
                }
            }
        }
        guard edits.count > 0 else {
            command.kind = .get
            var same = unsafe executeCommand(command)
            same.status = .ok
            return same
        }
        command.kind = .splice
        unsafe command.value = Value(.hash, UnsafeRawBufferPointer(start: nil, count: 0))
        unsafe command.splice.inserted = edits.bytes
        var result = unsafe executeCommand(command)
        if result.status == .created { result.status = .ok }
        return result
    }
}
