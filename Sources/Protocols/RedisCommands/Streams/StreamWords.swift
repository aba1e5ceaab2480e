import Keyspace
import Safety
import Storage
public import Wire

/// Ids and entries of streams as commands and replies spell them.
extension LogID {
    /// Parses `ms-sequence`, or `ms` alone, which has the sequence `missing`.
    init?(_ word: RawSpan, missing: UInt64 = 0) {
        let dash = word.firstIndex(of: UInt8(ascii: "-"))
        let head = word.extracting(..<(dash ?? word.count))
        guard let ms = ScanCursor.number(head) else { return nil }
        var sequence: UInt64? = missing
        if let dash {
            sequence = ScanCursor.number(word.extracting((dash + 1)...))
        }
        guard let sequence else { return nil }
        self.init(ms, sequence)
    }

    var word: [UInt8] { Array("\(ms)-\(sequence)".utf8) }
}

extension Call {
    static var invalidID: StaticString {
        "ERR Invalid stream ID specified as stream command argument"
    }

    /// Writes an error, for a function that returns nil after one.
    func failed<Result>(_ text: StaticString) -> Result? {
        out.writeError(text)
        return nil
    }

    func isWord(_ place: Int, _ option: StaticString) -> Bool {
        words[place].equalsOption(option)
    }

    func bytes(at place: Int) -> [UInt8] { Array(words[place]) }

    /// nil, here and below: the error has been written.
    func id(at place: Int) -> LogID? { LogID(words[place]) ?? failed(Self.invalidID) }

    func ids(from first: Int) -> [LogID]? {
        let all = (first..<words.count).compactMap { LogID(words[$0]) }
        return all.count == words.count - first ? all : failed(Self.invalidID)
    }

    /// One end of a range: an id, `-`, `+`, or `(` and an id that is left out.
    func bound(at place: Int, isStart: Bool) -> LogID? {
        if isWord(place, "-") { return .zero }
        if isWord(place, "+") { return .max }
        let word = words[place]
        let isOpen = word.first == UInt8(ascii: "(")
        let rest = word.extracting((isOpen ? 1 : 0)...)
        guard let id = LogID(rest, missing: isStart ? 0 : .max) else {
            return failed(Self.invalidID)
        }
        guard isOpen else { return id }
        if isStart { return id.next ?? failed("ERR invalid start ID for the interval") }
        return id.preceding ?? failed("ERR invalid end ID for the interval")
    }

    func integer(at place: Int, or error: StaticString = RedisError.notInteger) -> Int64? {
        RESPNumber.parseInteger(words[place]) ?? failed(error)
    }
}

extension RESPWriter {
    /// The head of XREAD's reply.
    public mutating func streams(_ count: Int) {
        if version == 3 { beginMap(count) } else { beginArray(count) }
    }

    mutating func bulk(_ id: LogID) {
        ByteWriter.withScratch(capacity: 64) { text in
            text.write(decimal: id.ms)
            text.write(byte: UInt8(ascii: "-"))
            text.write(decimal: id.sequence)
            writeBulk(text.bytes())
        }
    }

    mutating func integer(orNull number: Int64?) {
        if let number { writeInteger(number) } else { writeNull() }
    }

    /// An entry that came over HTTP has the one field `data`.
    @unsafe mutating func entry(_ entry: LogEntry) {
        beginArray(2)
        bulk(entry.id)
        guard entry.kind == .fields else {
            beginArray(2)
            writeBulk(EntryFields.dataName)
            return unsafe writeBulk(entry.bytes)
        }
        var fields = unsafe EntryFields(RawSpan(unsafeBuffer: entry.bytes))
        beginArray(fields.count)
        for _ in 0..<fields.count { writeBulk(fields.next()) }
    }
}
