import Identity
import Safety
import Keyspace
public import Wire

/// One message of a client on `/ws`: `{"id":1,"op":"put","table":"t","key":"k","value":V}`.
///
/// docs/reference/websocket.md lists the members of each operation. Any other member is refused, because a
/// misspelt condition must not let a write pass. A member that appears twice is refused as well.
/// Everything points into the message, or into the scratch memory for decoded text.
@safe public struct SocketRequest {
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
    @safe public enum Topics {
        case key(UnsafeRawBufferPointer)
        /// An array of strings as it was sent; `KeyNames` walks it.
        case keys(UnsafeRawBufferPointer)
        /// All keys with this prefix; empty for the whole table.
        case prefix(UnsafeRawBufferPointer)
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
    public var id = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    public var table = unsafe UnsafeRawBufferPointer(
        start: TableName.defaultName.utf8Start, count: TableName.defaultName.utf8CodeUnitCount)
    public var key = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    public var value = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    public var ttlMs: Int64 = 0
    public var ifMatch: UnsafeRawBufferPointer? = nil
    public var ifNoneMatch: UnsafeRawBufferPointer? = nil
    public var prefix = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    public var limit = limitUsual
    public var lingerMs = PresenceQuery.lingerUsualMs
    /// The key after which a page of `keys` begins.
    public var after = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    public var topics = unsafe Topics.prefix(UnsafeRawBufferPointer(start: nil, count: 0))
    /// Whether the client wants the present records first.
    public var initial = true
    public var lastEventID: UnsafeRawBufferPointer? = nil
    public var from: LogFrom? = nil
    public var appending = AppendOptions()
    public var token = unsafe UnsafeRawBufferPointer(start: nil, count: 0)

    @safe public enum Parsed {
        case request(SocketRequest)
        /// The id is empty if none could be found.
        case refused(id: UnsafeRawBufferPointer, ErrorText)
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
    public static func parse(
        _ message: UnsafeRawBufferPointer, scratch: UnsafeMutablePointer<UInt8>, scratchBytes: Int
    ) -> Parsed {
        invariant(scratchBytes >= scratchBytesMin, "no room to decode a message")
        var reading = unsafe Reading(message, ByteWriter(scratch, capacity: scratchBytes))
        let fault = reading.read()
        if let fault { return unsafe .refused(id: reading.request.id, fault) }
        return .request(reading.request)
    }

    /// Parses one message: first its members, then their values.
    @safe private struct Reading {
        private let message: UnsafeRawBufferPointer
        private var writer: ByteWriter
        private var values = InlineArray<20, Range<Int>?>(repeating: nil)
        var request = SocketRequest()

        init(_ message: UnsafeRawBufferPointer, _ writer: ByteWriter) {
            unsafe self.message = unsafe message
            self.writer = writer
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
                guard let token = unsafe text(.token, bytesMax: ApplicationVerifier.tokenBytesMax)
                else { return "The operation auth needs a token, a string" }
                unsafe request.token = unsafe token
                return nil
            }
        }

        private mutating func find() -> ErrorText? {
            var members = unsafe JSONMembers(message)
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
                            let name = unsafe SentText(member: found.name, in: message)
                            fault = "Unknown field \(name)"
                        }
                        continue
                    }
                    if values[place] != nil {
                        let name = unsafe SentText(member: found.name, in: message)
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
                if unsafe found.isNamed(member.name, in: message) { return place }
                place += 1
            }
            return nil
        }

        private func raw(_ member: Member) -> UnsafeRawBufferPointer? {
            guard let range = values[member.rawValue] else { return nil }
            return unsafe UnsafeRawBufferPointer(rebasing: message[range])
        }

        // MARK: Members

        private mutating func readID() -> ErrorText? {
            guard let id = unsafe raw(.id) else {
                return
                    "The message has no id: number your messages, as in {\"id\":1,\"op\":\"ping\"}"
            }
            let kind = unsafe JSONKind(of: id)
            guard kind == .number || kind == .string, id.count <= SocketRequest.idBytesMax else {
                return "id must be a number or a string of at most 64 bytes"
            }
            unsafe request.id = unsafe id
            return nil
        }

        private func readOperation() -> Operation? {
            guard let raw = unsafe raw(.op) else { return nil }
            for number in 0..<Operation.count {
                let operation = Operation(rawValue: number)
                if let operation, unsafe isString(raw, operation.name) { return operation }
            }
            return nil
        }

        private mutating func readNames(_ operation: Operation) -> ErrorText? {
            if unsafe raw(.table) != nil {
                guard let table = unsafe text(.table, bytesMax: TableName.bytesMax),
                    unsafe TableName.judge(table) == .good
                else { return .badTable }
                unsafe request.table = unsafe table
            }
            let needsKey = operation.has(.key) && !operation.has(.keys)
            if unsafe raw(.key) != nil {
                guard let key = unsafe text(.key, bytesMax: Key.bytesMax), unsafe !key.isEmpty
                else { return "A key must be a string of 1 to 1024 bytes" }
                unsafe request.key = unsafe key
            } else if needsKey {
                return "The operation \(operation.name) needs a key"
            }
            if unsafe raw(.prefix) != nil {
                guard let prefix = unsafe text(.prefix, bytesMax: Key.bytesMax) else {
                    return "A prefix must be a string of at most 1024 bytes"
                }
                unsafe request.prefix = unsafe prefix
            }
            return nil
        }

        private mutating func readWrite() -> ErrorText? {
            guard let value = unsafe raw(.value) else {
                return "The operation \(request.operation.name) needs a value"
            }
            unsafe request.value = unsafe value
            guard unsafe raw(.ttl) != nil else { return nil }
            guard let written = unsafe word(.ttl),
                let milliseconds = unsafe TTL.parse(written.bytes)
            else { return .badTTL }
            request.ttlMs = milliseconds
            return nil
        }

        private mutating func readLinger() -> ErrorText? {
            guard let raw = unsafe raw(.linger) else { return nil }
            let isNumber = unsafe JSONKind(of: raw) == .number
            guard let written = unsafe isNumber ? raw : text(.linger, bytesMax: 64),
                let milliseconds = unsafe PresenceQuery.linger(written)
            else { return PresenceQuery.badLinger }
            request.lingerMs = milliseconds
            return nil
        }

        private mutating func readRetention() -> ErrorText? {
            if let raw = unsafe raw(.keep) {
                guard let count = unsafe WholeNumber.parse(raw.bytes) else {
                    return .badRetention
                }
                request.appending.count = count
            }
            if let raw = unsafe raw(.keepBytes) {
                guard let bytes = unsafe WholeNumber.parse(raw.bytes) else {
                    return .badRetention
                }
                request.appending.bytes = bytes
            }
            guard unsafe raw(.keepFor) != nil else { return nil }
            guard let word = unsafe word(.keepFor), let ageMs = unsafe AppendOptions.age(word.bytes)
            else { return .badRetention }
            request.appending.ageMs = ageMs
            return nil
        }

        private mutating func readFrom() -> ErrorText? {
            guard unsafe raw(.from) != nil else { return nil }
            guard let word = unsafe word(.from), let from = unsafe LogFrom(word) else {
                return .badFrom
            }
            request.from = from
            let mayBeMany = unsafe from.offset == nil && raw(.keys) != nil
            return unsafe raw(.key) != nil || mayBeMany ? nil : .fromNeedsKey
        }

        /// A number as it was sent, or a short string, decoded.
        private mutating func word(_ member: Member) -> UnsafeRawBufferPointer? {
            guard let raw = unsafe raw(member) else { return nil }
            return unsafe JSONKind(of: raw) == .number ? raw : text(member, bytesMax: 64)
        }

        private mutating func readConditions() -> ErrorText? {
            let fault: ErrorText = "A condition must be a version, or a string of ETags"
            if unsafe raw(.ifMatch) != nil {
                guard let condition = unsafe condition(.ifMatch) else { return fault }
                unsafe request.ifMatch = unsafe condition
            }
            if unsafe raw(.ifNoneMatch) != nil {
                guard let condition = unsafe condition(.ifNoneMatch) else { return fault }
                unsafe request.ifNoneMatch = unsafe condition
            }
            return nil
        }

        /// Converts a condition to the syntax of the header field of the same name. A number is a
        /// version, and gets quotes.
        private mutating func condition(_ member: Member) -> UnsafeRawBufferPointer? {
            guard let raw = unsafe raw(member) else { return nil }
            guard unsafe JSONKind(of: raw) == .number else {
                return unsafe text(member, bytesMax: SocketRequest.conditionBytesMax)
            }
            guard case .exact(let version) = unsafe JSONNumber.integer(raw), version > 0 else {
                return nil
            }
            let before = writer.count
            writer.write(byte: 0x22)
            writer.write(decimal: UInt64(version))
            writer.write(byte: 0x22)
            return unsafe since(before)
        }

        private mutating func readPage() -> ErrorText? {
            if let raw = unsafe raw(.limit) {
                guard case .exact(let limit) = unsafe JSONNumber.integer(raw), limit >= 1,
                    limit <= Int64(SocketRequest.limitMax)
                else { return "limit must be a number from 1 to 10000" }
                request.limit = Int(limit)
            }
            guard unsafe raw(.cursor) != nil else { return nil }
            guard let cursor = unsafe text(.cursor, bytesMax: Cursor.bytesMax),
                let after = unsafe Cursor.parse(cursor, into: &writer)
            else { return "cursor is not valid: take it from the reply with the previous page" }
            unsafe request.after = unsafe after
            return nil
        }

        private mutating func readTopics() -> ErrorText? {
            var given = 0
            if unsafe raw(.key) != nil { given += 1 }
            if unsafe raw(.keys) != nil { given += 1 }
            if unsafe raw(.prefix) != nil { given += 1 }
            guard given <= 1 else { return "Only one of key, keys and prefix may be given" }
            if let raw = unsafe raw(.keys) {
                var names = unsafe KeyNames(raw)
                guard names.check(scratch: writer) else {
                    return "keys must be a list of strings of 1 to 1024 bytes"
                }
                request.topics = unsafe .keys(raw)
            } else {
                let isKey = unsafe raw(.key) != nil
                request.topics = unsafe isKey ? .key(request.key) : .prefix(request.prefix)
            }
            if let raw = unsafe raw(.initial) {
                guard unsafe JSONKind(of: raw) == .boolean else {
                    return "initial must be true or false"
                }
                request.initial = unsafe raw.first == UInt8(ascii: "t")
            }
            guard unsafe raw(.lastEventID) != nil else { return nil }
            guard let id = unsafe text(.lastEventID, bytesMax: 4096) else {
                return "lastEventId must be the id of an event, as a string"
            }
            unsafe request.lastEventID = unsafe id
            return nil
        }

        // MARK: Text

        /// The member's string, decoded. Nil if it is no string or has more than `bytesMax` bytes.
        private mutating func text(_ member: Member, bytesMax: Int) -> UnsafeRawBufferPointer? {
            guard let raw = unsafe raw(member) else { return nil }
            return unsafe decode(raw, bytesMax: bytesMax, into: &writer)
        }

        private func since(_ before: Int) -> UnsafeRawBufferPointer {
            unsafe UnsafeRawBufferPointer(
                rebasing: UnsafeRawBufferPointer(writer.written)[before...])
        }

        private func isString(_ raw: UnsafeRawBufferPointer, _ word: StaticString) -> Bool {
            unsafe JSONString.decodes(
                raw,
                to: UnsafeRawBufferPointer(start: word.utf8Start, count: word.utf8CodeUnitCount))
        }
    }
}

/// A string, decoded into `writer`; nil for any other value, and if the string is longer.
private func decode(
    _ raw: UnsafeRawBufferPointer, bytesMax: Int, into writer: inout ByteWriter
) -> UnsafeRawBufferPointer? {
    guard unsafe raw.first == 0x22, writer.hasRoom(bytesMax) else { return nil }
    let before = writer.count
    let room = unsafe UnsafeMutableRawBufferPointer(
        start: writer.reserve(bytesMax), count: bytesMax)
    writer.rewind(to: before)
    guard let count = unsafe JSONString.decode(raw, into: room) else { return nil }
    _ = unsafe writer.reserve(count)
    return unsafe UnsafeRawBufferPointer(rebasing: room[..<count])
}

/// The keys of a subscription to several keys, one after the other.
@safe public struct KeyNames {
    /// A client that needs more keys should use a prefix, or several messages.
    public static let countMax = 1024

    private let raw: UnsafeRawBufferPointer
    private var elements: JSONElements

    public init(_ raw: UnsafeRawBufferPointer) {
        unsafe self.raw = unsafe raw
        elements = unsafe JSONElements(raw)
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
                guard count <= Self.countMax, unsafe key(range, into: &writer) != nil else {
                    return false
                }
            }
        }
    }

    /// The next key, decoded into `writer`; nil at the end. `check` must have succeeded before.
    public mutating func next(into writer: inout ByteWriter) -> UnsafeRawBufferPointer? {
        guard case .element(let range) = elements.next() else { return nil }
        return unsafe key(range, into: &writer)
    }

    private func key(_ range: Range<Int>, into writer: inout ByteWriter) -> UnsafeRawBufferPointer?
    {
        let element = unsafe UnsafeRawBufferPointer(rebasing: raw[range])
        guard let key = unsafe decode(element, bytesMax: Key.bytesMax, into: &writer),
            unsafe !key.isEmpty
        else { return nil }
        return unsafe key
    }
}
