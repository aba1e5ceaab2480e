public import Wire

/// The one field that a request body must have, such as `value` in `{"value":V}`. Other fields
/// are refused by name: if a misplaced `ttl` were ignored, the record would never expire.
///
/// A client may send back what it read, so `version`, `timestamp` and `owner` are accepted beside
/// `value`. `expires_at` is refused, because it would have no effect.
public enum BodyField: Equatable {
    case value, secret, keys

    /// Ranges count from the start of the body.
    public enum Found: Equatable {
        /// The value as sent, without the white space around it.
        case found(Range<Int>)
        case refused(Fault)
    }

    public enum Fault: Equatable, Sendable {
        case missing
        /// JSON parsers disagree on which of two equal members counts.
        case repeated
        /// The name, with its quotes.
        case unknown(Range<Int>)
        case invalid(offset: Int, JSONFault)
        /// More than `extraFieldsMax`.
        case tooMany
    }

    /// A sensible body has at most three fields beside the wanted one. Without a limit, millions
    /// of them would each be compared with the known names.
    static var extraFieldsMax: Int { 64 }

    private var name: StaticString {
        switch self {
        case .value: "value"
        case .secret: "secret"
        case .keys: "keys"
        }
    }

    public func find(in body: RawSpan) -> Found {
        var members = JSONMembers(body)
        var found: Range<Int>? = nil
        var fault: Fault? = nil
        var extraCount = 0
        while true {
            switch members.next() {
            case .member(let member):
                if member.isNamed(name, in: body) {
                    if found == nil {
                        found = member.value
                        continue
                    }
                    fault = fault ?? .repeated
                } else if fault == nil, !isRecordMetadata(member, in: body) {
                    fault = .unknown(member.name)
                }
                extraCount += 1
                if extraCount > Self.extraFieldsMax { return .refused(fault ?? .tooMany) }
            case .end:
                if let fault { return .refused(fault) }
                guard let found else { return .refused(.missing) }
                return .found(found)
            case .invalid(let offset, let reason):
                return .refused(.invalid(offset: offset, reason))
            }
        }
    }

    private func isRecordMetadata(_ member: JSONMember, in body: RawSpan) -> Bool {
        self == .value
            && (member.isNamed("version", in: body) || member.isNamed("timestamp", in: body)
                || member.isNamed("owner", in: body))
    }

    /// The error for the client.
    public func errorText(for fault: Fault, in body: RawSpan) -> ErrorText {
        switch fault {
        case .missing: return "The body has no field '\(name)': it should look like \(example)"
        case .repeated: return "The body has more than one field '\(name)'"
        case .tooMany: return "The body has too many fields: it should look like \(example)"
        case .unknown(let range):
            let name = ClientText(member: range, in: body)
            let hint: StaticString =
                self == .value ? ", and ?ttl=30s in the URL makes a record expire" : ""
            return "Unknown field \(name): the body should look like \(example)\(hint)"
        case .invalid(let offset, let reason):
            return reason == .notAnObject
                ? "The body is not an object: it should look like \(example)"
                : .notJSON(at: offset, reason: reason)
        }
    }

    private var example: StaticString {
        switch self {
        case .value: "{\"value\":1}"
        case .secret: "{\"secret\":\"open sesame\"}"
        case .keys: "[\"a\",\"b\"]"
        }
    }
}

extension ErrorText {
    /// `offset` is the position of the first byte that is not valid there.
    public static func notJSON(
        at offset: Int, reason: JSONFault, subject: StaticString = "The body"
    ) -> ErrorText {
        if offset == 0, reason == .unexpectedEnd { return "\(subject) is empty, not JSON" }
        return "\(subject) is not JSON at byte \(offset): \(reason.text)"
    }
}
