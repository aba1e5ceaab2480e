import Keyspace
import Safety
import Storage
public import Wire

/// Ids and entries of streams as commands and replies spell them.
extension LogID {
    /// Parses `ms-sequence`, or `ms` alone, which has the sequence `missing`.
    init?(_ argument: RawSpan, missing: UInt64 = 0) {
        let dash = argument.firstIndex(of: UInt8(ascii: "-"))
        let head = argument.extracting(..<(dash ?? argument.count))
        guard let ms = ScanCursor.parseUnsigned(head) else { return nil }
        var sequence: UInt64? = missing
        if let dash {
            sequence = ScanCursor.parseUnsigned(argument.extracting((dash + 1)...))
        }
        guard let sequence else { return nil }
        self.init(ms, sequence)
    }

    var argument: [UInt8] { Array("\(ms)-\(sequence)".utf8) }
}

extension Call {
    static var invalidID: StaticString {
        "ERR Invalid stream ID specified as stream command argument"
    }

    /// Writes an error, for a function that returns nil after one.
    func fail<Result>(_ text: StaticString) -> Result? {
        out.writeError(text)
        return nil
    }

    func isOption(at index: Int, _ option: StaticString) -> Bool {
        arguments[index].equalsOption(option)
    }

    func argumentBytes(at index: Int) -> [UInt8] { Array(arguments[index]) }

    /// nil, here and below: the error has been written.
    func parseStreamID(at index: Int) -> LogID? { LogID(arguments[index]) ?? fail(Self.invalidID) }

    func parseStreamIDs(from first: Int) -> [LogID]? {
        let all = (first..<arguments.count).compactMap { LogID(arguments[$0]) }
        return all.count == arguments.count - first ? all : fail(Self.invalidID)
    }

    /// One end of a range: an id, `-`, `+`, or `(` and an id that is left out.
    func parseRangeBound(at index: Int, isStart: Bool) -> LogID? {
        if isOption(at: index, "-") { return .zero }
        if isOption(at: index, "+") { return .max }
        let argument = arguments[index]
        let isOpen = argument.first == UInt8(ascii: "(")
        let rest = argument.extracting((isOpen ? 1 : 0)...)
        guard let id = LogID(rest, missing: isStart ? 0 : .max) else {
            return fail(Self.invalidID)
        }
        guard isOpen else { return id }
        if isStart { return id.next ?? fail("ERR invalid start ID for the interval") }
        return id.preceding ?? fail("ERR invalid end ID for the interval")
    }

    func parseInteger(at index: Int, or error: StaticString = RedisError.notInteger) -> Int64? {
        RESPNumber.parseInteger(arguments[index]) ?? fail(error)
    }
}

extension RESPWriter {
    /// The head of XREAD's reply.
    public mutating func beginStreamsReply(_ count: Int) {
        if version == 3 { beginMap(count) } else { beginArray(count) }
    }

    mutating func writeBulk(_ id: LogID) {
        ByteWriter.withScratch(capacity: 64) { text in
            text.write(decimal: id.ms)
            text.write(byte: UInt8(ascii: "-"))
            text.write(decimal: id.sequence)
            writeBulk(text.bytes())
        }
    }

    mutating func writeInteger(orNull number: Int64?) {
        if let number { writeInteger(number) } else { writeNull() }
    }

    /// An entry that came over HTTP has the one field `data`.
    @unsafe mutating func writeStreamEntry(_ entry: LogEntry) {
        beginArray(2)
        writeBulk(entry.id)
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
