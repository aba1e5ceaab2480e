import Keyspace
import Storage
import Wire

/// How much one XREAD, XREADGROUP or XAUTOCLAIM hands out. Such a command cannot pause, and its
/// client asks again anyway.
struct ReadBudget {
    static var entriesMax: Int { 10_000 }
    static var bytesMax: Int { 4 << 20 }
    /// A pending entry counts as so many, because it must be searched in the log.
    static var searchCost: Int { 5 }

    private var wanted: Int
    private var work: Int
    private var bytes: Int

    /// A pending entry stores its consumer's name, so a long name multiplies the work.
    static func weight(ofConsumer name: RawSpan) -> Int { 1 + name.byteCount / 64 }

    /// The share of one of several streams.
    init(count: Int, streams: Int = 1, consumer: RawSpan = RawSpan()) {
        wanted = count
        work = max(1, Self.entriesMax / streams / Self.weight(ofConsumer: consumer))
        bytes = max(1, Self.bytesMax / streams)
    }

    var entries: Int { min(wanted, work) }
    var hasRemaining: Bool { entries > 0 && bytes > 0 }

    mutating func spend(_ entryBytes: Int, cost: Int = 1) {
        wanted -= 1
        work -= cost
        bytes -= entryBytes
    }
}

/// XRANGE, XREAD and XREADGROUP.
extension Call {
    // MARK: Ranges

    /// XRANGE and XREVRANGE. True: the reply is complete.
    func replyWithStreamRange(_ walk: inout MembersWalk) -> Bool {
        guard let (ids, count) = parseStreamRangeOptions() else { return true }
        let isReversed = metadata.command == .xrevrange
        let found = lookUpStream(at: 1)
        if case .missing = found { out.beginArray(0) }
        guard case .log(let log) = found else { return true }
        guard count > 0 else {
            out.writeNullArray()
            return true
        }
        let start = walk.streamID ?? (isReversed ? ids.last : ids.first)
        var cursor = unsafe makeCursor(
            log, at: isReversed ? .through(start) : .from(start),
            bound: isReversed ? ids.first : ids.last)
        if walk.streamID == nil { walk.replyStart = out.count }
        let end = out.count + MembersWalk.stepBytesMax
        while walk.found < count,
            let entry = unsafe isReversed
                ? store.keyspace.previousEntry(&cursor) : store.keyspace.nextEntry(&cursor),
            entry.id >= ids.first, entry.id <= ids.last
        {
            guard walk.steps > 0, out.count < end, !out.isFull else {
                walk.streamID = entry.id
                return false
            }
            unsafe out.writeStreamEntry(entry)
            walk.found += 1
            walk.steps -= 1
        }
        if cursor.state == .ready {
            out.insertArrayHead(walk.found, at: walk.replyStart)
        } else {
            out.replaceReply(from: walk.replyStart, withError: Self.refusal(of: cursor))
        }
        return true
    }

    func parseStreamRangeOptions() -> (ids: (first: LogID, last: LogID), count: Int)? {
        let isReversed = metadata.command == .xrevrange
        guard let first = parseRangeBound(at: isReversed ? 3 : 2, isStart: true),
            let last = parseRangeBound(at: isReversed ? 2 : 3, isStart: false)
        else { return nil }
        var count = Int.max
        for index in stride(from: 4, to: arguments.count, by: 2) {
            guard index + 1 < arguments.count, isOption(at: index, "count") else {
                return fail(RedisError.syntax)
            }
            guard let number = parseInteger(at: index + 1) else { return nil }
            count = max(0, Int(number))
        }
        return ((first, last), count)
    }

    /// What a read may hand out of each of its streams.
    func budget(of read: StreamRead) -> ReadBudget {
        guard read.group > 0 else { return ReadBudget(count: read.count, streams: read.keys.count) }
        return ReadBudget(
            count: read.count, streams: read.keys.count, consumer: arguments[read.group + 1])
    }

    // MARK: The arguments of XREAD and XREADGROUP

    struct StreamRead {
        var keys = 0..<0
        var count = Int.max
        var waitsMs: UInt64?
        /// The index of the group's name, which the consumer's follows; 0 for XREAD.
        var group = 0
        var keepsPending = true
    }

    func parseStreamRead() -> StreamRead? {
        var read = StreamRead()
        let isGrouped = metadata.command == .xreadgroup
        var index = 1
        while read.keys.isEmpty {
            let more = arguments.count - index - 1
            if more > 0, isOption(at: index, "block") {
                let refusal: StaticString = "ERR timeout is not an integer or out of range"
                guard let ms = parseInteger(at: index + 1, or: refusal) else { return nil }
                guard ms >= 0 else { return fail("ERR timeout is negative") }
                guard ms <= .max - store.wallMs else {
                    return fail("ERR timeout is out of range")
                }
                read.waitsMs = UInt64(ms)
                index += 2
            } else if more > 0, isOption(at: index, "count") {
                guard let count = parseInteger(at: index + 1) else { return nil }
                read.count = count > 0 ? Int(count) : .max
                index += 2
            } else if more > 0, isOption(at: index, "streams") {
                guard more % 2 == 0 else { return fail(unbalancedError) }
                read.keys = (index + 1)..<(index + 1 + more / 2)
            } else if more > 1, isOption(at: index, "group") {
                guard isGrouped else { return refuseGroupOnlyOption("GROUP") }
                read.group = index + 1
                index += 3
            } else if more >= 0, isOption(at: index, "noack") {
                guard isGrouped else { return refuseGroupOnlyOption("NOACK") }
                read.keepsPending = false
                index += 1
            } else {
                return fail(RedisError.syntax)
            }
        }
        guard isGrouped else { return read }
        guard read.group > 0 else { return fail("ERR Missing GROUP option for XREADGROUP") }
        return validateGroupOrConsumerName(at: read.group + 1) ? read : nil
    }

    private var unbalancedError: StaticString {
        metadata.command == .xread
            ? "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified."
            : "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified."
    }

    private func refuseGroupOnlyOption(_ option: StaticString) -> StreamRead? {
        out.beginError("ERR The ")
        out.writeRaw(option)
        out.writeRaw(" option is only supported by XREADGROUP. You called XREAD instead.")
        out.endLine()
        return nil
    }

    /// Where a read begins in one stream.
    private enum Start {
        case after(LogID)
        /// `>`: after what the group has delivered.
        case undelivered

        var argument: [UInt8] {
            if case .after(let id) = self { id.argument } else { [UInt8(ascii: ">")] }
        }
    }

    /// Checks one key of a read, and its id. nil: the error has been written.
    private func resolveReadStart(keyAt index: Int, read: StreamRead) -> Start? {
        let idIndex = index + read.keys.count
        let found = read.group > 0 ? lookUpStreamForWrite(at: index) : lookUpStream(at: index)
        if case .refused = found { return nil }
        if read.group > 0 {
            guard unsafe requireGroup(at: read.group, of: found, keyAt: index) != nil else {
                return nil
            }
            if isOption(at: idIndex, ">") { return .undelivered }
            if isOption(at: idIndex, "$") {
                return fail(
                    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set."
                )
            }
        } else if isOption(at: idIndex, ">") {
            return fail(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        } else if isOption(at: idIndex, "$") || isOption(at: idIndex, "+") {
            guard case .log(let log) = found else { return .after(.zero) }
            if isOption(at: idIndex, "$") { return unsafe .after(log.lastID) }
            return unsafe firstOrLastEntry(of: log, isLast: true).map {
                unsafe .after($0?.id.preceding ?? log.lastID)
            }
        }
        return parseStreamID(at: idIndex).map { .after($0) }
    }

    /// For a read over several shards: checks one key, and replies with its id as a retry needs it.
    func replyWithResolvedReadID() {
        guard let read = parseStreamRead(),
            let start = resolveReadStart(keyAt: read.keys.lowerBound, read: read)
        else {
            return
        }
        out.writeBulk(start.argument)
    }

    // MARK: Reading

    /// XREAD and XREADGROUP.
    func readStreams() {
        guard let read = parseStreamRead() else { return }
        var starts: [Start] = []
        for index in read.keys {
            guard let start = resolveReadStart(keyAt: index, read: read) else { return }
            starts.append(start)
        }
        var served = 0
        for (index, start) in zip(read.keys, starts) where !out.isFull {
            // An error replaces only this stream's part of the reply.
            let part = forNextReplyPart()
            guard let isServed = part.readStream(at: index, from: start, read: read) else {
                // What a group has delivered from earlier streams must reach the client.
                guard served > 0, read.group > 0 else {
                    return out.remove(from: replyStart, to: part.replyStart)
                }
                out.rewind(to: part.replyStart)
                break
            }
            if isServed { served += 1 } else { out.rewind(to: part.replyStart) }
        }
        guard served == 0 else {
            let end = out.count
            out.beginStreamsReply(served)
            return out.moveTail(from: end, to: replyStart)
        }
        blockOrWriteNull(read.waitsMs, kind: .log)
        guard scratch.waits != nil else { return }
        // `$` must keep the meaning that it has now.
        let head = (0..<read.keys.upperBound).map { argumentBytes(at: $0) }
        scratch.retriedArguments = PackedCommand(head + starts.map(\.argument))
    }

    /// Writes one stream's key and entries. False: there is nothing to report. nil: the error has
    /// been written.
    private func readStream(at index: Int, from start: Start, read: StreamRead) -> Bool? {
        guard let log = unsafe readableStream(at: index) else { return false }
        if out.version == 2 { out.beginArray(2) }
        out.writeBulk(arguments[index])
        let listStart = out.count
        let budget = budget(of: read)
        let count: Int?
        var isHistory = false
        if read.group > 0 {
            var after: LogID?
            if case .after(let id) = start {
                after = id
                isHistory = true
            }
            count = unsafe deliverToConsumer(
                from: log, keyAt: index, pendingAfter: after, read: read, budget: budget)
        } else if case .after(let id) = start {
            count = unsafe writeEntries(of: log, after: id, budget: budget) { _ in }
        } else {
            count = 0
        }
        guard let count else { return nil }
        out.insertArrayHead(count, at: listStart)
        return count > 0 || isHistory
    }

    /// Returns how many entries were written. nil: the error has been written.
    func writeEntries(of log: Log, after id: LogID, budget: ReadBudget, _ each: (LogID) -> Void)
        -> Int?
    {
        guard unsafe id < log.lastID else { return 0 }
        var cursor = unsafe makeCursor(log, at: .through(id))
        var left = budget
        var count = 0
        while left.hasRemaining, let entry = unsafe store.keyspace.nextEntry(&cursor) {
            unsafe out.writeStreamEntry(entry)
            left.spend(unsafe entry.bytes.count)
            each(entry.id)
            count += 1
        }
        return count > 0 || checkCursorComplete(cursor) ? count : nil
    }

    /// The key's log. See `readableRecord`.
    func readableStream(at index: Int) -> Log? {
        guard let value = unsafe readableValue(arguments[index], in: context.table),
            value.kind == .log
        else {
            return nil
        }
        return unsafe Log(value.bytes)
    }
}
