import Compression
import HTTPAPI
import Identity
public import Keyspace
import Safety
import Storage
import Wire

/// A key as all nodes name it.
public struct KeyName: Hashable {
    let space: Space
    /// The name of the table.
    public let table: [UInt8]
    /// The key itself.
    public let key: [UInt8]

    /// Unlike a table's number, its name is the same on all nodes.
    public init(space: Space = .shared, table: [UInt8], key: [UInt8]) {
        self.space = space
        self.table = table
        self.key = key
    }

    /// The group that the map assigns to replicas.
    public var group: Int {
        let offset = Slot.offset(space, table: table.bytes)
        return Slot.group(of: Slot.forKey(key.bytes, offset: offset))
    }
}

/// A `TableWork` without its key and table, as it travels to a replica.
struct ForwardedWork {
    var kind: TableWork.Kind
    var form: TableWork.Form
    var consistency: TableConsistency
    var needsSync: Bool
    var isHead: Bool
    var contentType: UInt16
    var caller: Caller
    /// The first node has the table, so the replica makes it if it is missing.
    var addsTable: Bool
    /// The client's `X-Needletail-Token`.
    var token: Stamp?
    var value: [UInt8]
    var ifMatch: [UInt8]?
    var ttlMs: Int64 = 0
    var ifNoneMatch: [UInt8]?
    var from: [UInt8]?
    var appendOptions: AppendOptions?
    var entryOptions: EntryOptions?
    var entryQuery: EntryQuery?
    var subscribersCounted: Int?

    /// Calls `body` with work that refers to these bytes.
    func withWork<Value>(
        on key: [UInt8], in table: TableNumber, _ body: (TableWork) -> Value
    ) -> Value {
        let fields = key + (ifMatch ?? []) + (ifNoneMatch ?? from ?? [])
        return unsafe fields.withUnsafeBytes { fields in
            unsafe value.withUnsafeBytes { value in
                var work = unsafe TableWork(
                    kind: kind, form: form, contentType: contentType, needsSync: needsSync,
                    consistency: consistency, isHead: isHead, caller: caller, table: table, hash: 0,
                    ttlMs: ttlMs, key: .init(rebasing: fields[..<key.count]), value: value)
                if let ifMatch {
                    unsafe work.ifMatch = .init(
                        rebasing: fields[key.count...].prefix(ifMatch.count))
                }
                if let ifNoneMatch {
                    unsafe work.ifNoneMatch = .init(rebasing: fields.suffix(ifNoneMatch.count))
                }
                if let from { unsafe work.from = .init(rebasing: fields.suffix(from.count)) }
                if let appendOptions { return unsafe work.with(appendOptions, entryOptions, body) }
                if let entryQuery { return unsafe work.with(entryQuery, body) }
                guard let subscribersCounted else { return unsafe body(work) }
                return unsafe work.with(subscribersCounted: subscribersCounted, body)
            }
        }
    }
}

/// A replica's reply to a `ForwardedWork`.
struct ForwardedReply {
    var status: HTTPStatus
    var tag: (version: UInt64, stamp: Stamp)?
    var extras: ReplyExtras
    var body: [UInt8]
    /// Known only where the work has run: it does not travel.
    var reason = Outcome.Reason.none
    /// Set on arrival, in place of `extras.quotaOwner`.
    var usage: Quota.Amount? = nil

    /// Nothing has changed. The body may still be long: that of a 412 is the record.
    var isRefusal: Bool { (400..<500).contains(status.rawValue) }
}

extension Packer {
    /// Adds bytes that may be absent.
    public mutating func put(optional bytes: [UInt8]?) {
        put(bytes != nil)
        if let bytes { put(bytes) }
    }

    /// Adds a list of stamps.
    public mutating func put(stamps: [Stamp]) {
        put(UInt32(stamps.count))
        for stamp in stamps { put(stamp) }
    }

    /// Adds a key with its table.
    public mutating func put(_ name: KeyName) {
        put(name.space.rawValue)
        put(name.table)
        put(name.key)
    }
}

extension Unpacker {
    /// Reads what `put(optional:)` has added.
    public mutating func readOptional() -> [UInt8]? { readFlag() ? readBytes() : nil }

    /// Reads a list of stamps.
    public mutating func readStamps() -> [Stamp] {
        (0..<readCount(bytesMin: 8)).map { _ in readStamp() }
    }

    fileprivate mutating func readEntryName() -> EntryName? {
        let bytes = readBytes()
        return EntryName(bytes.bytes)
    }

    /// Reads a key with its table.
    public mutating func readKeyName() -> KeyName {
        KeyName(space: Space(rawValue: read(UInt64.self)), table: readBytes(), key: readBytes())
    }
}

/// The formats of forwarded work and of its reply. The work has one number and one last argument,
/// and its kind and form say what they are.
extension Shard {
    mutating func packWork(
        _ work: TableWork, addsTable: Bool, token: Stamp?
    ) -> (bytes: [UInt8], authorRange: Range<Int>) {
        var packer = Packer()
        packer.put(work.kind.rawValue)
        packer.put(work.form.rawValue)
        packer.put(work.consistency.rawValue)
        let authorStart = packer.bytes.count
        packAuthor(work.caller, into: &packer)
        let authorRange = authorStart..<packer.bytes.count
        packer.put(Array(store.contentTypes.text(of: work.contentType)))
        packer.put(work.needsSync)
        packer.put(work.isHead)
        unsafe packer.put(work.kind == .subscribers ? Int64(work.subscribersCounted) : work.ttlMs)
        packer.put(addsTable)
        packer.put(stamps: token.map { [$0] } ?? [])
        packer.put(unsafe Array(work.value))
        packer.put(optional: unsafe work.ifMatch.map { unsafe Array($0) })
        if work.form == .entries {
            let query = unsafe work.entryQuery
            packer.put(query.offset.stamp)
            packer.put(query.offset.ordinal)
            packer.put(UInt32(query.limit))
            packer.put(query.states?.rawValue ?? 0)
            packer.put(query.name?.bytes ?? [])
            return (packer.bytes, authorRange)
        }
        guard work.kind == .append else {
            packer.put(optional: unsafe (work.ifNoneMatch ?? work.from).map { unsafe Array($0) })
            return (packer.bytes, authorRange)
        }
        let options = unsafe work.appendOptions
        packer.put(Int64(options.count ?? -1))
        packer.put(Int64(options.bytes ?? -1))
        packer.put(options.ageMs ?? -1)
        packer.put(options.isOnlyIfAbsent)
        unsafe work.entryOptions.pack(into: &packer)
        if let digest = options.idempotencyKey {
            packer.put(digest.high)
            packer.put(digest.low)
        }
        return (packer.bytes, authorRange)
    }

    /// A replica refuses a flow whose request was packed before its user lost a credential. The same
    /// bytes would be refused again and again, and with them the other clients' requests for that key.
    mutating func repackWork(of request: Forwarding.Request) -> [UInt8] {
        var author = Packer()
        packAuthor(request.caller, into: &author)
        var bytes = request.bytes
        bytes.replaceSubrange(request.authorRange, with: author.bytes)
        return bytes
    }

    mutating func unpackWork(from bytes: [UInt8], on flow: Flow) -> ForwardedWork? {
        var unpacker = Unpacker(bytes)
        // A step of a log would be an address in another process.
        guard let kind = TableWork.Kind(rawValue: unpacker.read(UInt8.self)), kind != .logStep,
            let form = TableWork.Form(rawValue: unpacker.read(UInt8.self)), form != .log,
            let consistency = TableConsistency(rawValue: unpacker.read(UInt8.self)),
            let caller = unpackAuthor(from: &unpacker, for: flow)
        else { return nil }
        let type = contentTypeNumber(of: unpacker.readBytes())
        let needsSync = unpacker.readFlag()
        let isHead = unpacker.readFlag()
        let count = unpacker.read(Int64.self)
        var work = ForwardedWork(
            kind: kind, form: form, consistency: consistency, needsSync: needsSync, isHead: isHead,
            contentType: type, caller: caller, addsTable: unpacker.readFlag(),
            token: unpacker.readStamps().first, value: unpacker.readBytes(),
            ifMatch: unpacker.readOptional())
        if kind == .subscribers { work.subscribersCounted = Int(count) } else { work.ttlMs = count }
        if kind == .append {
            let limits = (0..<3).map { _ in unpacker.read(Int64.self) }.map { $0 < 0 ? nil : $0 }
            var options = AppendOptions()
            options.count = limits[0].map { Int($0) }
            options.bytes = limits[1].map { Int($0) }
            options.ageMs = limits[2]
            options.isOnlyIfAbsent = unpacker.readFlag()
            work.entryOptions = EntryOptions(from: &unpacker).unlessPlain
            if unpacker.remainingBytes > 0 {
                options.idempotencyKey = Identifier(
                    high: unpacker.read(UInt64.self), low: unpacker.read(UInt64.self))
            }
            work.appendOptions = options
        } else if form == .entries {
            let offset = LogOffset(stamp: unpacker.readStamp(), ordinal: unpacker.read(UInt32.self))
            let limit = Int(unpacker.read(UInt32.self))
            guard EntryQuery.limits.contains(limit) else { return nil }
            var query = EntryQuery(offset: offset, limit: limit)
            let states = EntryStates(rawValue: unpacker.read(UInt8.self))
            query.states = states.isEmpty ? nil : states
            query.name = unpacker.readEntryName()
            work.entryQuery = query
        } else if form == .position {
            work.from = unpacker.readOptional()
        } else {
            work.ifNoneMatch = unpacker.readOptional()
        }
        return unpacker.isValid ? work : nil
    }

    mutating func packReply(_ reply: ForwardedReply, into packer: inout Packer) {
        let extras = reply.extras
        let types = store.contentTypes
        packer.put(reply.status.rawValue)
        packer.put(reply.tag != nil)
        packer.put(reply.tag?.version ?? 0)
        packer.put(reply.tag?.stamp.rawValue ?? 0)
        packer.put(extras.retryAfterS)
        packer.put(extras.isCompressible)
        packer.put(extras.heldCoding.rawValue)
        packer.put(extras.headLength)
        packer.put(optional: extras.valueType.map { Array(types.text(of: $0)) })
        packer.put(reply.body)
        let usage = store.limits.quota?.usage(of: RecordOwner(rawValue: extras.quotaOwner))
        packer.put(Int64(usage?.keys ?? -1))
        packer.put(Int64(usage?.bytes ?? -1))
        if extras.isReplayed { packer.put(true) }
    }

    mutating func unpackReply(from unpacker: inout Unpacker) -> ForwardedReply {
        let status = HTTPStatus(rawValue: unpacker.read(UInt16.self)) ?? .serviceUnavailable
        let hasTag = unpacker.readFlag()
        let version = unpacker.read(UInt64.self)
        let stamp = unpacker.readStamp()
        var extras = ReplyExtras(retryAfterS: unpacker.read(UInt32.self))
        extras.isCompressible = unpacker.readFlag()
        extras.heldCoding = ContentCoding(rawValue: unpacker.read(UInt8.self)) ?? .identity
        extras.headLength = unpacker.read(UInt32.self)
        if let type = unpacker.readOptional() { extras.valueType = contentTypeNumber(of: type) }
        let body = unpacker.readBytes()
        let usage = Quota.Amount(
            keys: Int(unpacker.read(Int64.self)), bytes: Int(unpacker.read(Int64.self)))
        extras.isReplayed = unpacker.remainingBytes > 0 && unpacker.readFlag()
        return ForwardedReply(
            status: status, tag: hasTag ? (version, stamp) : nil, extras: extras, body: body,
            usage: usage.keys < 0 ? nil : usage)
    }

    private mutating func contentTypeNumber(of text: [UInt8]) -> UInt16 {
        let types = store.contentTypes
        return types.findOrAddNumber(of: text.bytes) ?? ContentTypes.unknown
    }
}
