import Identity
import Safety
import Keyspace
public import Wire

/// One message of a client on `/ws`: `{"id":1,"op":"put","table":"t","key":"k","value":V}`.
///
/// docs/reference/websocket.md lists the members of each operation. Any other member is refused, because a
/// misspelt condition must not let a write pass. A member that appears twice is refused as well.
/// Everything points into the message, or into the scratch memory for decoded text.
public struct SocketRequest: ~Escapable {
    public enum Operation: UInt8 {
        case get, put, delete, keys, subscribe, unsubscribe, ping, auth
        case publish, hold, release, append

        public var name: StaticString {
            switch self {
            case .get: "get"
            case .put: "put"
            case .delete: "delete"
            case .keys: "keys"
            case .subscribe: "subscribe"
            case .unsubscribe: "unsubscribe"
            case .ping: "ping"
            case .auth: "auth"
            case .publish: "publish"
            case .hold: "hold"
            case .release: "release"
            case .append: "append"
            }
        }

        /// Whether the operation accepts this member. All operations have `id` and `op`.
        fileprivate func has(_ member: Member) -> Bool {
            switch member {
            case .id, .op: true
            case .table: self != .ping && self != .auth
            case .key: self != .keys && self != .ping && self != .auth
            case .value: self == .put || self == .publish || self == .append
            case .ttl: self == .put || self == .append
            case .ifNoneMatch: self == .put
            case .keep, .keepBytes, .keepFor: self == .append
            case .ifMatch: self == .put || self == .delete || self == .append
            case .limit, .cursor: self == .keys
            case .prefix: self == .keys || self == .subscribe || self == .unsubscribe
            case .keys: self == .subscribe || self == .unsubscribe
            case .initial, .lastEventID, .from: self == .subscribe
            case .token: self == .auth
            case .linger: self == .hold
            }
        }

        fileprivate static var count: UInt8 { 12 }
    }

    /// The topics of a subscription.
    public enum Topics: ~Escapable {
        case key(RawSpan)
        /// An array of strings as it was sent; `KeyNames` walks it.
        case keys(RawSpan)
        /// All keys with this prefix; empty for the whole table.
        case prefix(RawSpan)
    }

    /// An answer repeats the id as it was sent, so its length is bounded.
    public static let idBytesMax = 64
    /// The scratch memory that `parse` needs: table, key or prefix, conditions, a cursor and its
    /// key.
    public static let scratchBytesMin = 8 * 1024 + ApplicationVerifier.tokenBytesMax
    /// The most keys on one page of `keys`, and the default if the request has no limit.
    static let limitMax = ListQuery.limitMax
    static let limitUsual = 1000
    private static let conditionBytesMax = 1024

    public var operation = Operation.ping
    /// A number or a string, as sent.
    public var id: RawSpan
    public var table: RawSpan
    public var key: RawSpan
    public var value: RawSpan
    public var ttlMs: Int64 = 0
    public var ifMatch: Optional<RawSpan>
    public var ifNoneMatch: Optional<RawSpan>
    public var prefix: RawSpan
    public var limit = limitUsual
    public var lingerMs = PresenceQuery.lingerUsualMs
    /// The key after which a page of `keys` begins.
    public var after: RawSpan
    public var topics: Topics
    /// Whether the client wants the present records first.
    public var initial = true
    public var lastEventID: Optional<RawSpan>
    public var from: LogFrom? = nil
    public var appending = AppendOptions()
    public var token: RawSpan

    @_lifetime(immortal)
    private init() {
        id = RawSpan()
        key = RawSpan()
        value = RawSpan()
        prefix = RawSpan()
        after = RawSpan()
        token = RawSpan()
        table = TableName.defaultName.bytes
        topics = .prefix(RawSpan())
        ifMatch = nil
        ifNoneMatch = nil
        lastEventID = nil
    }

    public enum Parsed: ~Escapable {
        case request(SocketRequest)
        /// The id is empty if none could be found.
        case refused(id: RawSpan, ErrorText)
    }

    fileprivate enum Member: Int {
        case id, op, table, key, keys, prefix, value, ttl, ifMatch, ifNoneMatch, limit, cursor
        case initial, lastEventID, token, linger
        case from, keep, keepBytes, keepFor

        var name: StaticString {
            switch self {
            case .id: "id"
            case .op: "op"
            case .table: "table"
            case .key: "key"
            case .keys: "keys"
            case .prefix: "prefix"
            case .value: "value"
            case .ttl: "ttl"
            case .ifMatch: "ifMatch"
            case .ifNoneMatch: "ifNoneMatch"
            case .limit: "limit"
            case .cursor: "cursor"
            case .initial: "initial"
            case .lastEventID: "lastEventId"
            case .token: "token"
            case .linger: "linger"
            case .from: "from"
            case .keep: "keep"
            case .keepBytes: "keepBytes"
            case .keepFor: "keepFor"
            }
        }
    }
}

extension SocketRequest {
    @_lifetime(copy message, copy scratch)
    public static func parse(_ message: RawSpan, scratch: ByteWriter) -> Parsed {
        invariant(scratch.hasCapacity(scratchBytesMin), "no room to decode a message")
        var reading = Reading(message, scratch)
        let fault = reading.read()
        if let fault { return .refused(id: reading.request.id, fault) }
        return .request(reading.request)
    }

    /// Parses one message: first its members, then their values.
    private struct Reading: ~Escapable {
        private let message: RawSpan
        private var writer: ByteWriter
        private var values = InlineArray<20, Range<Int>?>(repeating: nil)
        var request: SocketRequest

        @_lifetime(copy message, copy writer)
        init(_ message: RawSpan, _ writer: ByteWriter) {
            self.message = message
            self.writer = writer
            request = SocketRequest()
        }

        /// What is wrong with the message; nil if `request` is complete.
        mutating func read() -> ErrorText? {
            var fault = find()
            // A message that is refused is also answered with its id, if it has one.
            if let idFault = readID(), fault == nil { fault = idFault }
            if let fault { return fault }
            guard let operation = readOperation() else {
                return
                    "op must be subscribe, unsubscribe, get, put, append, delete, keys, publish, hold, release, auth or ping"
            }
            request.operation = operation
            for place in 0..<values.count where values[place] != nil {
                guard let member = Member(rawValue: place), operation.has(member) else {
                    return
                        "Unknown field '\((Member(rawValue: place) ?? .id).name)': the operation \(operation.name) does not take it"
                }
            }
            if let fault = readNames(operation) { return fault }
            switch operation {
            case .put: return readWrite() ?? readConditions()
            case .append: return readWrite() ?? readConditions() ?? readRetention()
            case .delete: return readConditions()
            case .keys: return readPage()
            case .subscribe, .unsubscribe: return readTopics() ?? readFrom()
            case .publish: return readWrite()
            case .hold: return readLinger()
            case .get, .ping, .release: return nil
            case .auth:
                guard let token = text(.token, bytesMax: ApplicationVerifier.tokenBytesMax)
                else { return "The operation auth needs a token, a string" }
                request.token = token
                return nil
            }
        }

        private mutating func find() -> ErrorText? {
            var members = JSONMembers(message)
            var fault: ErrorText? = nil
            // After a fault the search goes on only for the id, which the answer needs.
            for _ in 0..<Self.membersMax {
                switch members.next() {
                case .end: return fault
                case .invalid(_, .notAnObject):
                    return
                        "The message is not an object: it should look like {\"id\":1,\"op\":\"ping\"}"
                case .invalid(let offset, let reason):
                    return .notJSON(at: offset, reason, "The message")
                case .member(let found):
                    guard let place = place(of: found) else {
                        if fault == nil {
                            let name = SentText(member: found.name, in: message)
                            fault = "Unknown field \(name)"
                        }
                        continue
                    }
                    if values[place] != nil {
                        let name = SentText(member: found.name, in: message)
                        fault = "The message has \(name) twice"
                    }
                    values[place] = found.value
                }
            }
            return fault
        }

        /// More than a valid message can have.
        private static var membersMax: Int { 64 }

        private func place(of found: JSONMember) -> Int? {
            var place = 0
            while let member = Member(rawValue: place) {
                if found.isNamed(member.name, in: message) { return place }
                place += 1
            }
            return nil
        }

        @_lifetime(copy self)
        private func raw(_ member: Member) -> RawSpan? {
            guard let range = values[member.rawValue] else { return nil }
            return message.extracting(range)
        }

        // MARK: Members

        private mutating func readID() -> ErrorText? {
            guard let id = raw(.id) else {
                return
                    "The message has no id: number your messages, as in {\"id\":1,\"op\":\"ping\"}"
            }
            let kind = JSONKind(of: id)
            guard kind == .number || kind == .string, id.count <= SocketRequest.idBytesMax else {
                return "id must be a number or a string of at most 64 bytes"
            }
            request.id = id
            return nil
        }

        private func readOperation() -> Operation? {
            guard let raw = raw(.op) else { return nil }
            for number in 0..<Operation.count {
                let operation = Operation(rawValue: number)
                if let operation, isString(raw, operation.name) { return operation }
            }
            return nil
        }

        private mutating func readNames(_ operation: Operation) -> ErrorText? {
            if raw(.table) != nil {
                guard let table = text(.table, bytesMax: TableName.bytesMax),
                    TableName.judge(table) == .good
                else { return .badTable }
                request.table = table
            }
            let needsKey = operation.has(.key) && !operation.has(.keys)
            if raw(.key) != nil {
                guard let key = text(.key, bytesMax: Key.bytesMax), !key.isEmpty
                else { return "A key must be a string of 1 to 1024 bytes" }
                request.key = key
            } else if needsKey {
                return "The operation \(operation.name) needs a key"
            }
            if raw(.prefix) != nil {
                guard let prefix = text(.prefix, bytesMax: Key.bytesMax) else {
                    return "A prefix must be a string of at most 1024 bytes"
                }
                request.prefix = prefix
            }
            return nil
        }

        private mutating func readWrite() -> ErrorText? {
            guard let value = raw(.value) else {
                return "The operation \(request.operation.name) needs a value"
            }
            request.value = value
            guard raw(.ttl) != nil else { return nil }
            guard let written = word(.ttl),
                let milliseconds = TTL.parse(written)
            else { return .badTTL }
            request.ttlMs = milliseconds
            return nil
        }

        private mutating func readLinger() -> ErrorText? {
            guard raw(.linger) != nil else { return nil }
            guard let written = word(.linger),
                let milliseconds = PresenceQuery.linger(written)
            else { return PresenceQuery.badLinger }
            request.lingerMs = milliseconds
            return nil
        }

        private mutating func readRetention() -> ErrorText? {
            if let raw = raw(.keep) {
                guard let count = WholeNumber.parse(raw) else {
                    return .badRetention
                }
                request.appending.count = count
            }
            if let raw = raw(.keepBytes) {
                guard let bytes = WholeNumber.parse(raw) else {
                    return .badRetention
                }
                request.appending.bytes = bytes
            }
            guard raw(.keepFor) != nil else { return nil }
            guard let word = word(.keepFor), let ageMs = AppendOptions.age(word)
            else { return .badRetention }
            request.appending.ageMs = ageMs
            return nil
        }

        private mutating func readFrom() -> ErrorText? {
            guard raw(.from) != nil else { return nil }
            guard let word = word(.from), let from = LogFrom(word) else {
                return .badFrom
            }
            request.from = from
            let mayBeMany = from.offset == nil && raw(.keys) != nil
            return raw(.key) != nil || mayBeMany ? nil : .fromNeedsKey
        }

        /// A number as it was sent, or a short string, decoded.
        @_lifetime(copy self)
        private mutating func word(_ member: Member) -> RawSpan? {
            guard let raw = raw(member) else { return nil }
            return JSONKind(of: raw) == .number ? raw : text(member, bytesMax: 64)
        }

        private mutating func readConditions() -> ErrorText? {
            let fault: ErrorText = "A condition must be a version, or a string of ETags"
            if raw(.ifMatch) != nil {
                guard let condition = condition(.ifMatch) else { return fault }
                request.ifMatch = condition
            }
            if raw(.ifNoneMatch) != nil {
                guard let condition = condition(.ifNoneMatch) else { return fault }
                request.ifNoneMatch = condition
            }
            return nil
        }

        /// Converts a condition to the syntax of the header field of the same name. A number is a
        /// version, and gets quotes.
        @_lifetime(copy self)
        private mutating func condition(_ member: Member) -> RawSpan? {
            guard let raw = raw(member) else { return nil }
            guard JSONKind(of: raw) == .number else {
                return text(member, bytesMax: SocketRequest.conditionBytesMax)
            }
            guard case .exact(let version) = JSONNumber.parseInteger(raw), version > 0 else {
                return nil
            }
            let before = writer.count
            writer.write(byte: 0x22)
            writer.write(decimal: UInt64(version))
            writer.write(byte: 0x22)
            return writer.bytes(from: before)
        }

        private mutating func readPage() -> ErrorText? {
            if let raw = raw(.limit) {
                guard case .exact(let limit) = JSONNumber.parseInteger(raw), limit >= 1,
                    limit <= Int64(SocketRequest.limitMax)
                else { return "limit must be a number from 1 to 10000" }
                request.limit = Int(limit)
            }
            guard raw(.cursor) != nil else { return nil }
            guard let cursor = text(.cursor, bytesMax: Cursor.bytesMax),
                let after = Cursor.parse(cursor, into: &writer)
            else { return "cursor is not valid: take it from the reply with the previous page" }
            request.after = after
            return nil
        }

        private mutating func readTopics() -> ErrorText? {
            var given = 0
            if raw(.key) != nil { given += 1 }
            if raw(.keys) != nil { given += 1 }
            if raw(.prefix) != nil { given += 1 }
            guard given <= 1 else { return "Only one of key, keys and prefix may be given" }
            if let raw = raw(.keys) {
                var names = KeyNames(raw)
                guard names.check(scratch: writer) else {
                    return "keys must be a list of strings of 1 to 1024 bytes"
                }
                request.topics = .keys(raw)
            } else {
                let isKey = raw(.key) != nil
                request.topics = isKey ? .key(request.key) : .prefix(request.prefix)
            }
            if let raw = raw(.initial) {
                guard JSONKind(of: raw) == .boolean else {
                    return "initial must be true or false"
                }
                request.initial = raw.first == UInt8(ascii: "t")
            }
            guard raw(.lastEventID) != nil else { return nil }
            guard let id = text(.lastEventID, bytesMax: 4096) else {
                return "lastEventId must be the id of an event, as a string"
            }
            request.lastEventID = id
            return nil
        }

        // MARK: Text

        /// The member's string, decoded. Nil if it is no string or has more than `bytesMax` bytes.
        @_lifetime(copy self)
        private mutating func text(_ member: Member, bytesMax: Int) -> RawSpan? {
            guard let raw = raw(member) else { return nil }
            return decode(raw, bytesMax: bytesMax, into: &writer)
        }

        private func isString(_ raw: RawSpan, _ word: StaticString) -> Bool {
            JSONString.decodes(raw, to: word.bytes)
        }
    }
}

/// A string, decoded into `writer`; nil for any other value, and if the string is longer.
@_lifetime(copy writer)
private func decode(_ raw: RawSpan, bytesMax: Int, into writer: inout ByteWriter) -> RawSpan? {
    guard raw.first == 0x22, writer.hasCapacity(bytesMax) else { return nil }
    let before = writer.count
    guard JSONString.writeDecoded(raw, bytesMax: bytesMax, into: &writer) else { return nil }
    return writer.bytes(from: before)
}

/// The keys of a subscription to several keys, one after the other.
public struct KeyNames: ~Escapable {
    /// A client that needs more keys should use a prefix, or several messages.
    public static let countMax = 1024

    private let raw: RawSpan
    private var elements: JSONElements

    @_lifetime(copy raw)
    public init(_ raw: RawSpan) {
        self.raw = raw
        elements = JSONElements(raw)
    }

    /// Whether all elements are keys: at least one, and no more than `countMax`.
    public mutating func check(scratch: ByteWriter) -> Bool {
        var count = 0
        while true {
            switch elements.next() {
            case .end: return count > 0
            case .invalid: return false
            case .element(let range):
                var writer = scratch
                count += 1
                guard count <= Self.countMax, key(range, into: &writer) != nil else {
                    return false
                }
            }
        }
    }

    /// The next key, decoded into `writer`; nil at the end. `check` must have succeeded before.
    @_lifetime(copy writer)
    public mutating func next(into writer: inout ByteWriter) -> RawSpan? {
        guard case .element(let range) = elements.next() else { return nil }
        return key(range, into: &writer)
    }

    @_lifetime(copy writer)
    private func key(_ range: Range<Int>, into writer: inout ByteWriter) -> RawSpan? {
        let element = raw.extracting(range)
        guard let key = decode(element, bytesMax: Key.bytesMax, into: &writer),
            !key.isEmpty
        else { return nil }
        return key
    }
}
