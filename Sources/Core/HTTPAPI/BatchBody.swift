public import Keyspace
import Safety
import Wire

/// One append of a batch.
public struct BatchEntry {
    public let key: [UInt8]
    /// Where the value is in the body.
    public let value: Range<Int>
    /// How many earlier entries of the batch have this key.
    public let number: Int
    /// The position of the key's next entry.
    public fileprivate(set) var next: Int?
}

/// The body of `POST /{t}/append`, which has one of two forms:
///
/// - `{"keys":["a","b"],"value":V}` gives each key the same entry.
/// - `{"entries":[{"key":"a","value":V},…]}` lists different entries, and a key may repeat.
///
/// Both become a list of entries. That list is read in steps, so that other requests don't wait.
public struct BatchBody {
    /// One request keeps a node busy for a fraction of a second at most.
    static var entriesMax: Int { 10_000 }
    /// A short request must not fill the memory and the journal with copies of one value.
    static var storedBytesMax: Int { 16 << 20 }
    /// A step reads this many bytes, and counts `entryWork` more for each entry.
    private static var stepWork: Int { 128 << 10 }
    private static var entryWork: Int { 256 }
    /// What an entry takes besides its key's bytes: its row here, its key's array, its place in
    /// `lastPositions`, and its rows in `BatchProgress`.
    private static var entryBytes: Int { MemoryLayout<BatchEntry>.stride + 96 }
    private static var example: StaticString {
        #"{"keys":["a","b"],"value":1} or {"entries":[{"key":"a","value":1}]}"#
    }

    public let text: [UInt8]
    /// The entries that have been read so far.
    public private(set) var entries: [BatchEntry] = []

    /// Where the list of keys or of entries is in the text.
    private let list: Range<Int>
    /// The value of all keys; nil: each entry has its own.
    private let sharedValue: Range<Int>?
    /// What the query asks of each entry.
    private let sharedOptions: EntryOptions?
    /// By position. Empty for a list of keys.
    private var ownOptions: [EntryOptions] = []
    private var position = JSONPosition()
    /// The last entry of each key so far, by the key's hash.
    private var lastPositions: [UInt64: Int] = [:]
    private var keyBytes = 0
    private var storedBytes = 0

    /// Checks that the body is JSON of one of the two forms, and copies it. `valueBytesMax` limits the
    /// value of a list of keys, and the whole body of a list of entries.
    public init(_ body: RawSpan, options: EntryOptions?, valueBytesMax: Int) throws(RequestRefusal)
    {
        let (keys, value, entries) = try Self.findFields(in: body)
        let hasOneForm = entries == nil ? value != nil : keys == nil && value == nil
        guard hasOneForm, let list = entries ?? keys, JSONKind(of: body.extracting(list)) == .array
        else {
            throw .badRequest(
                "The body needs a list of keys and a value, or a list of entries, as in \(Self.example)"
            )
        }
        if let value, value.count > valueBytesMax {
            throw RequestRefusal(
                status: .contentTooLarge, message: .valueTooLong(value.count, max: valueBytesMax))
        }
        if value == nil, body.count > valueBytesMax {
            throw RequestRefusal(
                status: .contentTooLarge,
                message:
                    "A list of entries may have \(valueBytesMax) bytes at most (--max-value): send several batches"
            )
        }
        text = Array(body)
        self.list = list
        sharedValue = value
        sharedOptions = options
    }

    /// Whether the reply names each entry by its key, and not by its position.
    public var isListOfKeys: Bool { sharedValue != nil }

    /// The memory of the text and of the entries so far, with their share of the reply.
    public var memoryBytes: Int {
        let replyBytes = entries.count * (LogOffset.textBytes + 3) + (isListOfKeys ? keyBytes : 0)
        return text.count + keyBytes + entries.count * Self.entryBytes + replyBytes
            + ownOptions.capacity * MemoryLayout<EntryOptions>.stride
    }

    /// nil: the entry is a plain one.
    public func options(at position: Int) -> EntryOptions? {
        isListOfKeys ? sharedOptions : ownOptions[position].unlessPlain
    }

    /// Reads some more entries. Returns whether it has read all.
    public mutating func continueReading(hashing: KeyHash) throws(RequestRefusal) -> Bool {
        let text = text
        var elements = JSONElements(text.bytes.extracting(list), from: position)
        var work = 0
        while work < Self.stepWork {
            // The whole text is valid JSON, so only the list's end stops this.
            guard case .element(let range) = elements.next() else {
                lastPositions = [:]
                return true
            }
            let element = range.shifted(by: list.lowerBound)
            if let sharedValue {
                let key = try Self.decodeKey(text.bytes.extracting(element))
                try add(key: key, value: sharedValue, hashing: hashing)
            } else {
                try readEntry(at: element, of: text.bytes, hashing: hashing)
            }
            work += element.count + Self.entryWork
        }
        position = elements.position
        return false
    }

    // MARK: Parts

    private static func findFields(in body: RawSpan) throws(RequestRefusal) -> (
        keys: Range<Int>?, value: Range<Int>?, entries: Range<Int>?
    ) {
        var members = JSONMembers(body)
        var keys: Range<Int>?
        var value: Range<Int>?
        var entries: Range<Int>?
        while true {
            switch members.next() {
            case .member(let member):
                if try take(member, named: "keys", in: body, into: &keys) { continue }
                if try take(member, named: "value", in: body, into: &value) { continue }
                if try take(member, named: "entries", in: body, into: &entries) { continue }
                let name = ClientText(member: member.name, in: body)
                throw .badRequest("Unknown field \(name): the body should look like \(example)")
            case .invalid(_, .notAnObject):
                throw .badRequest("The body is not an object: it should look like \(example)")
            case .invalid(let offset, let reason):
                throw .badRequest(.notJSON(at: offset, reason: reason))
            case .end: return (keys, value, entries)
            }
        }
    }

    /// False: the member has another name.
    private static func take(
        _ member: JSONMember, named name: StaticString, in object: RawSpan,
        into range: inout Range<Int>?
    ) throws(RequestRefusal) -> Bool {
        guard member.isNamed(name, in: object) else { return false }
        guard range == nil else { throw .badRequest("There is more than one field '\(name)'") }
        range = member.value
        return true
    }

    private static func decodeKey(_ raw: RawSpan) throws(RequestRefusal) -> [UInt8] {
        guard JSONKind(of: raw) == .string else { throw .badRequest("Keys must be strings") }
        guard let key = JSONString.decoded(raw, bytesMax: Key.bytesMax), !key.isEmpty else {
            throw .badRequest("A key must be 1 to \(Key.bytesMax) bytes")
        }
        return key
    }

    private mutating func readEntry(at range: Range<Int>, of text: RawSpan, hashing: KeyHash)
        throws(RequestRefusal)
    {
        var options = sharedOptions ?? EntryOptions()
        let entry: (key: [UInt8], value: Range<Int>)
        do {
            entry = try Self.parseEntry(text.extracting(range), options: &options)
        } catch {
            throw .badRequest("entries[\(entries.count)]: \(error.message)")
        }
        try add(key: entry.key, value: entry.value.shifted(by: range.lowerBound), hashing: hashing)
        ownOptions.append(options)
    }

    private static func parseEntry(_ object: RawSpan, options: inout EntryOptions)
        throws(RequestRefusal) -> (key: [UInt8], value: Range<Int>)
    {
        var members = JSONMembers(object)
        var key: Range<Int>?
        var value: Range<Int>?
        var given: UInt8 = 0
        while case .member(let member) = members.next() {
            if try take(member, named: "key", in: object, into: &key) { continue }
            if try take(member, named: "value", in: object, into: &value) { continue }
            guard let field = EntryOptions.Field(where: { member.isNamed($0, in: object) }) else {
                let name = ClientText(member: member.name, in: object)
                throw .badRequest(
                    "Unknown field \(name): an entry has key, value, id, quiet, hooks, state and time"
                )
            }
            try field.add(to: &given)
            try options.set(field, toJSON: object.extracting(member.value))
        }
        guard let key, let value else {
            throw .badRequest("An entry needs a key and a value, as in {\"key\":\"a\",\"value\":1}")
        }
        try options.checkCombination()
        return (try decodeKey(object.extracting(key)), value)
    }

    private mutating func add(key: [UInt8], value: Range<Int>, hashing: KeyHash)
        throws(RequestRefusal)
    {
        storedBytes += value.count
        try checkSize()
        var hash = hashing.hash(0, key.bytes)
        while let other = lastPositions[hash], entries[other].key != key { hash &+= 1 }
        var number = 0
        if let previous = lastPositions.updateValue(entries.count, forKey: hash) {
            if isListOfKeys { throw .badRequest("A key is named more than once") }
            entries[previous].next = entries.count
            number = entries[previous].number + 1
        }
        entries.append(BatchEntry(key: key, value: value, number: number))
        keyBytes += key.count
    }

    /// Refuses the next entry if the batch is full.
    private func checkSize() throws(RequestRefusal) {
        let message: ErrorText
        if entries.count == Self.entriesMax {
            message = "At most \(Self.entriesMax) \(itemsName) can be in one batch: send several"
        } else if storedBytes <= Self.storedBytesMax {
            return
        } else if isListOfKeys {
            message =
                "The keys times the value's size may be 16 MiB at most: send \(entries.count) keys at a time"
        } else {
            message = "The values of a batch may have 16 MiB at most: send several batches"
        }
        throw RequestRefusal(status: .contentTooLarge, message: message)
    }

    /// What errors call the items of the list.
    public var itemsName: StaticString { isListOfKeys ? "keys" : "entries" }
}

extension Range<Int> {
    fileprivate func shifted(by count: Int) -> Range<Int> {
        lowerBound + count..<upperBound + count
    }
}
