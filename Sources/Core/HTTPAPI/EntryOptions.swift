public import Keyspace
import Safety
public import Wire

/// What an append says about its entry besides the value: `id`, `quiet`, `hooks`, `state` and `time`.
/// They are parameters of a query, or fields of an entry in a batch.
///
/// It travels to the key's shard as plain bytes.
public struct EntryOptions: Equatable, Sendable, BitwiseCopyable {
    /// The time of an imported entry, which is muted whatever `isMuted` says.
    public private(set) var timeMs: Int64?
    private var name: EntryName?
    private var isQuiet = false
    /// `hooks=false`
    public private(set) var isMuted = false
    private var state: EntryState?

    public init() {}

    /// What the append does to its log besides adding the entry. Only an inbox takes a change.
    public var change: EntryChange {
        guard name != nil || isQuiet || state != nil else { return .none }
        return .replace(name, isQuiet: isQuiet, state: state ?? .unread)
    }

    /// nil: they ask for nothing.
    public var unlessPlain: EntryOptions? {
        name != nil || isQuiet || isMuted || state != nil || timeMs != nil ? self : nil
    }

    // MARK: In a query

    /// nil: the query asks for nothing.
    public static func parse(_ items: QueryItems, in bytes: RawSpan) throws(RequestRefusal)
        -> EntryOptions?
    {
        var items = items
        var options = EntryOptions()
        var given: UInt8 = 0
        while let item = items.next(in: bytes) {
            let name = bytes.slice(item.name)
            guard let field = Field(where: { QueryName.isNamed(name, $0) }) else { continue }
            try field.add(to: &given)
            try options.set(field, toEscaped: bytes.slice(item.value))
        }
        if given == 0 { return nil }
        try options.checkCombination()
        return options.unlessPlain
    }

    private mutating func set(_ field: Field, toEscaped value: RawSpan) throws(RequestRefusal) {
        guard field == .id else { return try set(field, to: value) }
        guard let text = PercentEncoding.decoded(value, as: .query) else {
            throw .badRequest(.badEscape)
        }
        try set(field, to: text.bytes)
    }

    // MARK: In a batch

    /// Takes the field of an entry. `null` leaves the option as the batch's query has set it.
    mutating func set(_ field: Field, toJSON value: RawSpan) throws(RequestRefusal) {
        if value.equals("null") { return }
        guard field == .id || field == .state else { return try set(field, to: value) }
        guard let text = JSONString.decoded(value, bytesMax: EntryName.bytesMax) else {
            throw .badRequest("\(field.rule), as a JSON string")
        }
        try set(field, to: text.bytes)
    }

    func checkCombination() throws(RequestRefusal) {
        guard isQuiet, state != nil else { return }
        throw .badRequest("Give either state or quiet: a quiet entry takes the older one's state")
    }

    // MARK: The fields

    enum Field: UInt8 {
        case id, quiet, hooks, state, time

        /// The field whose name `matches`.
        @inline(always)
        init?(where matches: (StaticString) -> Bool) {
            var number: UInt8 = 0
            while let field = Field(rawValue: number) {
                if matches(field.name) {
                    self = field
                    return
                }
                number += 1
            }
            return nil
        }

        var name: StaticString {
            switch self {
            case .id: "id"
            case .quiet: "quiet"
            case .hooks: "hooks"
            case .state: "state"
            case .time: "time"
            }
        }

        /// Adds the field's bit to a set of those that were given.
        func add(to given: inout UInt8) throws(RequestRefusal) {
            guard given & 1 << rawValue == 0 else {
                throw .badRequest("\(name) is given more than once")
            }
            given |= 1 << rawValue
        }

        /// The error for a bad value.
        var rule: ErrorText {
            switch self {
            case .id: "id must be 1 to \(EntryName.bytesMax) bytes"
            case .quiet, .hooks: "\(name) must be true or false"
            case .state: "state must be unread, read or archived"
            case .time: "time must be a whole number of Unix milliseconds, above 0"
            }
        }
    }

    private mutating func set(_ field: Field, to text: RawSpan) throws(RequestRefusal) {
        switch field {
        case .id:
            name = EntryName(text)
            if name == nil { throw .badRequest(field.rule) }
        case .quiet: isQuiet = try QueryFlag.parse(text, named: field.name)
        case .hooks: isMuted = try !QueryFlag.parse(text, named: field.name)
        case .state:
            state = EntryState(named: text)
            if state == nil { throw .badRequest(field.rule) }
        case .time:
            guard let time = WholeNumber.parse(text), time > 0 else {
                throw .badRequest(field.rule)
            }
            timeMs = Int64(time)
        }
    }
}

/// Between nodes, the options are the name, a byte of flags, and the fields that those announce.
extension EntryOptions {
    private enum Flag {
        static var quiet: UInt8 { 1 }
        static var muted: UInt8 { 2 }
        static var stateFollows: UInt8 { 4 }
        static var timeFollows: UInt8 { 8 }
    }

    public init(from unpacker: inout Unpacker) {
        let text = unpacker.readBytes()
        name = EntryName(text.bytes)
        let flags = unpacker.read(UInt8.self)
        isQuiet = flags & Flag.quiet != 0
        isMuted = flags & Flag.muted != 0
        if flags & Flag.stateFollows != 0 {
            state = EntryState(rawValue: unpacker.read(UInt8.self))
        }
        if flags & Flag.timeFollows != 0 { timeMs = unpacker.read(Int64.self) }
    }

    public func pack(into packer: inout Packer) {
        var flags: UInt8 = 0
        if isQuiet { flags |= Flag.quiet }
        if isMuted { flags |= Flag.muted }
        if state != nil { flags |= Flag.stateFollows }
        if timeMs != nil { flags |= Flag.timeFollows }
        packer.put(name?.bytes ?? [])
        packer.put(flags)
        if let state { packer.put(state.rawValue) }
        if let timeMs { packer.put(timeMs) }
    }
}

extension JSONString {
    /// nil: the text is no string, or has more than `bytesMax` bytes once it is decoded.
    static func decoded(_ raw: RawSpan, bytesMax: Int) -> [UInt8]? {
        // The longest escape has six bytes for one.
        guard raw.count <= 6 * bytesMax + 2, let text = decoded(raw) else { return nil }
        return text.count <= bytesMax ? text : nil
    }
}
