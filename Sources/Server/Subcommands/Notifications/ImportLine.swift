import HTTPAPI
import Keyspace
import Safety
import Wire

/// One notification of an import, as its line gives it.
struct ImportLine {
    /// Why a line is malformed.
    struct Fault: Error, Equatable {
        let reason: String
    }

    /// The values of one batch may have this much, so no node could take a longer line.
    static let bytesMax = 16 << 20
    /// The end of the year 9999, where RFC 3339 ends too.
    private static let timeMsMax: Int64 = 253_402_300_799_999
    /// As seconds these are the years 2001 to 2286, and as milliseconds the first months of 1970.
    private static let likelySeconds: Range<Int64> = 1_000_000_000..<10_000_000_000

    private enum Field: String, CaseIterable { case key, value, time, id, state }

    let key: [UInt8]
    let value: JSONText
    let timeMs: Int64
    let id: [UInt8]?
    let state: EntryState?

    var identity: EntryIdentity { EntryIdentity(id: id, value: value) }

    init(_ text: [UInt8]) throws(Fault) {
        let fields = try Self.readFields(text)
        guard let key = fields[.key], let value = fields[.value], let time = fields[.time] else {
            let missing = Field.allCases.first { fields[$0] == nil } ?? .key
            throw Fault(reason: "\(missing.rawValue) is missing")
        }
        self.key = try Self.parseName(key, of: .key, bytesMax: Key.bytesMax)
        // A batch has the value in an object in a list.
        let nested = Array("[[".utf8) + value.bytes + "]]".utf8
        if case .invalid = JSONValidator.validate(nested.bytes) {
            throw Fault(
                reason: "value may be nested \(JSONValidator.depthMax - 2) levels deep at most")
        }
        self.value = value
        timeMs = try Self.parseTimeMs(time)
        id = try fields[.id].map { text throws(Fault) in
            try Self.parseName(text, of: .id, bytesMax: EntryName.bytesMax)
        }
        state = try fields[.state].map(Self.parseState)
    }

    /// Its element in the `entries` of a batch. The time may differ from the line's own.
    func batchEntry(timeMs: Int64) -> JSONText {
        JSONText([
            "key": JSONText(string: key), "value": value, "time": timeMs,
            "id": id.map { JSONText(string: $0) }, "state": state?.name,
        ])
    }

    /// An optional field that is null counts as absent.
    private static func readFields(_ text: [UInt8]) throws(Fault) -> [Field: JSONText] {
        var fields: [Field: JSONText] = [:]
        var members = JSONMembers(text.bytes)
        while true {
            switch members.next() {
            case .member(let member):
                let quoted = text.bytes.extracting(member.name)
                let name = String(decoding: JSONString.decoded(quoted) ?? [], as: UTF8.self)
                guard let field = Field(rawValue: name) else {
                    let shown = JSONText(value: String(name.prefix(40)))
                    throw Fault(
                        reason: "\(shown) is unknown: a line has key, value, time, id and state")
                }
                let value = JSONText(unchecked: Array(text[member.value]))
                guard fields.updateValue(value, forKey: field) == nil else {
                    throw Fault(reason: "\(name) is given twice")
                }
            case .end:
                if fields[.id] == .null { fields[.id] = nil }
                if fields[.state] == .null { fields[.state] = nil }
                return fields
            case .invalid(let offset, let fault):
                throw Fault(reason: "invalid JSON at byte \(offset + 1): \(fault.text)")
            }
        }
    }

    /// Applications often number their users, so a whole number counts as its text.
    private static func parseName(_ text: JSONText, of field: Field, bytesMax: Int) throws(Fault)
        -> [UInt8]
    {
        let raw = text.bytes
        let name = JSONNumber.parseInteger(raw.bytes) == .notInteger ? text.string : raw
        guard let name, (1...bytesMax).contains(name.count) else {
            throw Fault(
                reason:
                    "\(field.rawValue) must be a string of 1 to \(bytesMax) bytes, or a whole number"
            )
        }
        return name
    }

    private static func parseTimeMs(_ text: JSONText) throws(Fault) -> Int64 {
        let raw = text.bytes
        var timeMs: Int64?
        if let date = text.string {
            timeMs = DurableRequest.epochMs(rfc3339: String(decoding: date, as: UTF8.self))
        } else if case .exact(let number) = JSONNumber.parseInteger(raw.bytes) {
            timeMs = number
        }
        guard let timeMs, (1...timeMsMax).contains(timeMs) else {
            throw Fault(
                reason: "time must be whole milliseconds since 1970, or a string with a time zone, "
                    + "such as \"2026-11-02T09:30:00Z\"")
        }
        guard !likelySeconds.contains(timeMs) else {
            throw Fault(
                reason:
                    "time must be milliseconds, but this looks like seconds: multiply it by 1000")
        }
        return timeMs
    }

    private static func parseState(_ text: JSONText) throws(Fault) -> EntryState {
        let name = text.string ?? []
        guard let state = EntryState(named: name.bytes) else {
            throw Fault(reason: "state must be \"unread\", \"read\" or \"archived\"")
        }
        return state
    }
}

/// Recognizes a notification in its inbox: by its id, or else by its value.
///
/// It is a hash of 64 bits, so that neither has to stay in memory. Only the entries of one inbox are
/// ever compared, which makes a collision negligible.
struct EntryIdentity: Hashable {
    private let hash: Int
    let isID: Bool

    init(id: [UInt8]?, value: JSONText) {
        let text = id ?? value.bytes
        let tailStart = text.count - text.count % 8
        var hasher = Hasher()
        for start in stride(from: 0, to: tailStart, by: 8) {
            hasher.combine(text.bytes.integer(at: start, as: UInt64.self))
        }
        hasher.combine(text[tailStart...])
        hash = hasher.finalize()
        isID = id != nil
    }
}
