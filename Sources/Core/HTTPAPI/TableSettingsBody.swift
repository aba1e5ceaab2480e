public import Keyspace
import Safety
public import Wire

/// A table's settings, as the admin sends them with `PUT /{t}` and as `GET /{t}` shows them:
/// `{"table":"t","read":"public","write":"owner","consistency":"eventual","spread":true}`.
/// `keep` and `keep_for` follow if they are set.
///
/// A missing member leaves its setting unchanged. Unknown members are refused: a misspelt one could
/// leave a table open that should be closed. `table` is ignored, so that a client can send back
/// what it read.
public enum TableSettingsBody {
    public enum Parsed: Equatable, Sendable {
        case settings(TableSettings)
        case refused(Refusal)
    }

    public enum Refusal: Equatable, Sendable {
        case invalid(offset: Int, JSONFault)
        /// The name, with its quotes.
        case unknownField(Range<Int>)
        case repeatedField, badRead, badWrite, badConsistency, badSpread, logs
        case badKeep, badKeepFor

        /// The error for the client.
        public func errorText(in body: RawSpan) -> ErrorText {
            switch self {
            case .invalid(_, .notAnObject):
                return "The body is not an object: it should look like {\"read\":\"owner\"}"
            case .invalid(let offset, let reason): return .notJSON(at: offset, reason: reason)
            case .unknownField(let range):
                let name = ClientText(member: range, in: body)
                return
                    "Unknown field \(name): a table has the settings read, write, consistency, spread, keep and keep_for"
            case .repeatedField: return "A setting is given more than once"
            case .badRead: return "read must be public, authenticated, owner, granted or admin"
            case .badWrite: return "write must be owner, authenticated, granted or admin"
            case .badConsistency: return "consistency must be eventual, ordered or strong"
            case .badSpread: return "spread must be true or false"
            case .logs:
                return
                    "The rule logs is gone: a table that holds a log is ordered, and the streams of Redis' databases are eventual"
            case .badKeep: return "keep must be a number of entries; 0 removes the limit"
            case .badKeepFor:
                return
                    "keep_for must be a duration with a unit, such as \"30d\"; 0 removes the limit"
            }
        }
    }

    public static func parse(_ body: RawSpan) -> Parsed { parse(body, isStored: false) }

    private static func parse(_ body: RawSpan, isStored: Bool) -> Parsed {
        var members = JSONMembers(body)
        var settings = TableSettings()
        while true {
            switch members.next() {
            case .end: return .settings(settings)
            case .invalid(let offset, let reason):
                return .refused(.invalid(offset: offset, reason))
            case .member(let member):
                let value = body.extracting(member.value)
                if member.isNamed("read", in: body) {
                    if settings.read != nil { return .refused(.repeatedField) }
                    guard let rule = parseReadRule(value) else { return .refused(.badRead) }
                    settings.read = rule
                } else if member.isNamed("write", in: body) {
                    if settings.write != nil { return .refused(.repeatedField) }
                    guard let rule = parseWriteRule(value) else { return .refused(.badWrite) }
                    settings.write = rule
                } else if member.isNamed("consistency", in: body) {
                    if settings.consistency != nil { return .refused(.repeatedField) }
                    guard let consistency = parseConsistency(value) else {
                        return .refused(.badConsistency)
                    }
                    settings.consistency = consistency
                } else if member.isNamed("spread", in: body) {
                    if settings.spread != nil { return .refused(.repeatedField) }
                    let isTrue = value.equals("true")
                    guard isTrue || value.equals("false") else {
                        return .refused(.badSpread)
                    }
                    settings.spread = isTrue
                } else if member.isNamed("logs", in: body) {
                    // Version 1.3.0 has stored this rule.
                    guard isStored else { return .refused(.logs) }
                } else if isStored, member.isNamed("ordered", in: body) {
                    settings.isOrdered = true
                } else if member.isNamed("keep", in: body) {
                    if settings.keepCount != nil { return .refused(.repeatedField) }
                    guard let count = WholeNumber.parse(value) else { return .refused(.badKeep) }
                    settings.keepCount = count
                } else if member.isNamed("keep_for", in: body) {
                    if settings.keepForMs != nil { return .refused(.repeatedField) }
                    guard let ageMs = parseAgeMs(value) else { return .refused(.badKeepFor) }
                    settings.keepForMs = ageMs
                } else if !member.isNamed("table", in: body) {
                    return .refused(.unknownField(member.name))
                }
            }
        }
    }

    /// The most bytes of all members, without the table's name.
    public static var rulesBytesMax: Int { 192 }

    public static func write(
        _ table: RawSpan, rules: TableRules, consistency: TableConsistency,
        spread: Bool, retention: LogRetention = LogRetention(),
        into writer: inout ByteWriter
    ) {
        writer.write("{\"table\":")
        LossyJSONString.write(table, into: &writer)
        writer.write(",\"read\":\"")
        writer.write(rules.shownRead.keyword)
        writer.write("\",\"write\":\"")
        writer.write(rules.write.keyword)
        writer.write("\",\"consistency\":\"")
        writer.write(keyword(for: consistency))
        writer.write("\"")
        writeSpread(spread, into: &writer)
        writeRetention(retention, into: &writer)
        writer.write("}")
    }

    /// The stored settings of a table that has held a log, and that no operator has configured.
    private static var onlyOrdered: StaticString { "{\"ordered\":true}" }

    /// Writes a table's settings as they are stored. Inherited settings are left out.
    public static func writeStored(_ info: TableInfo, into writer: inout ByteWriter) {
        if info.isOrdered, !info.isConfigured { return writer.write(onlyOrdered) }
        writer.write("{\"table\":0")
        if let read = info.own.read {
            writeField(",\"read\":\"", value: read.keyword, into: &writer)
        }
        if let write = info.own.write {
            writeField(",\"write\":\"", value: write.keyword, into: &writer)
        }
        if info.consistency != .inherited {
            writeField(",\"consistency\":\"", value: keyword(for: info.consistency), into: &writer)
        }
        if let spread = info.spread { writeSpread(spread, into: &writer) }
        if info.isOrdered { writer.write(",\"ordered\":true") }
        writeRetention(info.retention, into: &writer)
        writer.write("}")
    }

    /// Reads what `writeStored` wrote; nil if it is invalid.
    public static func readStored(_ value: [UInt8]) -> TableSettings? {
        if value.bytes.equals(onlyOrdered) { return .firstLog }
        guard case .settings(var settings) = parse(value.bytes, isStored: true) else { return nil }
        // A limit that was removed is not stored, and must end on the other nodes too.
        settings.keepCount = settings.keepCount ?? 0
        settings.keepForMs = settings.keepForMs ?? 0
        return settings
    }

    private static func writeRetention(_ retention: LogRetention, into writer: inout ByteWriter) {
        if retention.count > 0 {
            writer.write(",\"keep\":")
            writer.write(decimal: retention.count)
        }
        if retention.ageMs > 0 {
            writer.write(",\"keep_for\":\"")
            TTL.write(milliseconds: retention.ageMs, into: &writer)
            writer.write("\"")
        }
    }

    private static func writeSpread(_ spread: Bool, into writer: inout ByteWriter) {
        let member: StaticString = spread ? ",\"spread\":true" : ",\"spread\":false"
        writer.write(member)
    }

    private static func writeField(
        _ name: StaticString, value keyword: StaticString, into writer: inout ByteWriter
    ) {
        writer.write(name)
        writer.write(keyword)
        writer.write("\"")
    }

    // MARK: Values

    private static func parseReadRule(_ value: RawSpan) -> ReadRule? {
        ReadRule.allCases.first { isString(value, equalTo: $0.keyword) }
    }

    private static func parseWriteRule(_ value: RawSpan) -> WriteRule? {
        WriteRule.allCases.first { isString(value, equalTo: $0.keyword) }
    }

    private static func parseConsistency(_ value: RawSpan) -> TableConsistency? {
        [.eventual, .ordered, .strong].first { isString(value, equalTo: keyword(for: $0)) }
    }

    /// Parses 0, or a duration with a unit. An admin who writes 30 may mean days. Thirty seconds
    /// would empty the table.
    private static func parseAgeMs(_ value: RawSpan) -> Int64? {
        if value.equals("0") || isString(value, equalTo: "0") { return 0 }
        guard JSONKind(of: value) == .string else { return nil }
        let text = value.extracting(1..<value.count - 1)
        let hasUnit = text.contains { $0 >= UInt8(ascii: "a") }
        return hasUnit ? TTL.parse(text) : nil
    }

    public static func keyword(for consistency: TableConsistency) -> StaticString {
        switch consistency {
        case .inherited, .eventual: "eventual"
        case .ordered: "ordered"
        case .strong: "strong"
        }
    }

    private static func isString(_ value: RawSpan, equalTo keyword: StaticString) -> Bool {
        JSONString.decodes(value, to: keyword.bytes)
    }
}

extension ReadRule {
    public var keyword: StaticString {
        switch self {
        case .open: "public"
        case .authenticated: "authenticated"
        case .owner, .folder: "owner"
        case .granted: "granted"
        case .admin, .channels: "admin"
        }
    }
}

extension WriteRule {
    public var keyword: StaticString {
        switch self {
        case .owner, .folder: "owner"
        case .authenticated: "authenticated"
        case .granted, .channels: "granted"
        case .admin: "admin"
        }
    }
}
