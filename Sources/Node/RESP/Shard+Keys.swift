import Storage
import Buffers
import Keyspace
import Machine
import Wire

/// Commands for keys of any type: delete, count, rename, copy, expire, list.
extension Shard {
    mutating func delete(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        // No key is deleted unless the client may delete all of them.
        if words.count > 2 {
            for place in 1..<words.count where unsafe !mayOverwrite(words[place], context) {
                return out.error(Self.noPermission)
            }
        }
        var deleted = 0
        for place in 1..<words.count {
            let reply = unsafe store.change(command(.delete, words[place], context))
            switch reply.status {
            case .deleted:
                deleted += 1
                store.revealedWrite = reply.position
                unsafe store.note(.del, words[place], in: context.table)
            case .missing: break
            default: return writeFailure(reply.status, into: &out)
            }
        }
        out.integer(deleted)
    }

    mutating func countKeys(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter)
    {
        var found = 0
        for place in 1..<words.count {
            switch unsafe look(words[place], context, into: &out) {
            case .refused: return
            case .missing: break
            case .record: found += 1
            }
        }
        out.integer(found)
    }

    mutating func type(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        switch unsafe look(words[1], context, into: &out) {
        case .refused: break
        case .missing: out.simple("none")
        case .record(let record):
            switch record.kind {
            case .json, .bytes: out.simple("string")
            case .list: out.simple("list")
            case .hash: out.simple("hash")
            case .set: out.simple("set")
            case .sortedSet: out.simple("zset")
            }
        }
    }

    mutating func object(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        let name = unsafe words[1]
        if unsafe name.isOption("help"), words.count == 2 { return help(.object, into: &out) }
        let isKnown =
            unsafe name.isOption("encoding") || name.isOption("refcount")
            || name.isOption("idletime")
            || name.isOption("freq")
        guard isKnown else { return unsafe unknownSubcommand(.object, name, into: &out) }
        guard words.count == 3 else {
            return unsafe wrongSubcommandArity(.object, name, into: &out)
        }
        let found = unsafe look(words[2], context, into: &out)
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.null() }
        if unsafe name.isOption("refcount") {
            out.integer(1)
        } else if unsafe name.isOption("idletime") {
            out.integer(max(0, (turn.wallMs - record.timestamp) / 1000))
        } else if unsafe name.isOption("freq") {
            out.error(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust."
            )
        } else {
            out.bulk(encoding(of: record))
        }
    }

    /// The encoding that Redis would use for the value.
    mutating func encoding(of record: Record) -> StaticString {
        if record.kind == .list { return "quicklist" }
        if record.kind.hasMembers { return unsafe encoding(of: Members(record.value)) }
        let text = unsafe text(record)
        let embeddedMax = 44
        if unsafe RESPNumber.integer(text) != nil { return "int" }
        return text.count <= embeddedMax ? "embstr" : "raw"
    }

    private func encoding(of members: Members) -> StaticString {
        let kind = members.kind == .hash ? "hash" : "zset"
        let (packedMax, wordMax, numbersMax) = unsafe state.pointee.desk.tunables.withLock {
            (
                $0.number("\(kind)-max-listpack-entries"), $0.number("\(kind)-max-listpack-value"),
                $0.number("set-max-intset-entries")
            )
        }
        let all = 0..<members.count
        if members.kind == .set {
            guard Int64(members.count) <= numbersMax else { return "hashtable" }
            var areNumbers = true
            members.each(all) {
                areNumbers = unsafe areNumbers && RESPNumber.integer($0.name) != nil
            }
            return areNumbers ? "intset" : "hashtable"
        }
        var isPacked = Int64(members.count) <= packedMax
        if isPacked {
            members.each(all) {
                isPacked =
                    unsafe isPacked && Int64($0.name.count) <= wordMax
                    && Int64($0.value.count) <= wordMax
            }
        }
        if isPacked, members.hasEnds { return "listpackex" }
        return isPacked ? "listpack" : members.kind == .hash ? "hashtable" : "skiplist"
    }

    /// The kind of value for a type name that TYPE returns.
    private static func kind(named word: UnsafeRawBufferPointer) -> ValueKind? {
        if unsafe word.isOption("string") { return .bytes }
        if unsafe word.isOption("list") { return .list }
        if unsafe word.isOption("hash") { return .hash }
        if unsafe word.isOption("set") { return .set }
        return unsafe word.isOption("zset") ? .sortedSet : nil
    }

    // MARK: Renaming and copying

    /// RENAME and RENAMENX. False: a part of a large value is still to be copied.
    mutating func rename(
        _ walk: inout MembersWalk, _ words: RESPWords, _ context: RESPContext, onlyNew: Bool,
        into out: inout RESPWriter
    ) -> Bool {
        let source = unsafe words[1]
        let target = unsafe words[2]
        let found = unsafe look(source, context, into: &out)
        guard case .record(let record) = found else {
            guard unsafe endWithoutSource(walk, found, target, context, into: &out) else {
                return true
            }
            guard walk.isChanging else {
                out.error("ERR no such key")
                return true
            }
            if onlyNew { out.integer(1) } else { out.ok() }
            return true
        }
        if !walk.isChanging {
            guard unsafe mayRename(source, target, context, onlyNew, into: &out) else {
                return true
            }
            // Both changes need log space. With space for only one, the record would exist under
            // both keys.
            guard
                copiesInSteps(walk, record)
                    || store.hasLogRoom(changes: 2, valueBytes: record.valueCount)
            else {
                writeFailure(.unwritable, into: &out)
                return true
            }
        }
        switch unsafe copy(&walk, record, to: target, context, .renameTo, into: &out) {
        case .more: return false
        case .refused: return true
        case .done: break
        }
        if walk.isChanging {
            unsafe deleteAfterParts(source, context)
            unsafe store.note(.renameFrom, source, in: context.table)
        } else {
            let deletion = unsafe command(.delete, source, context)
            guard write(deletion, context, .renameFrom, into: &out) else { return true }
        }
        if onlyNew { out.integer(1) } else { out.ok() }
        return true
    }

    /// Checks whether a rename should go ahead. False: the reply has been written.
    private mutating func mayRename(
        _ source: UnsafeRawBufferPointer, _ target: UnsafeRawBufferPointer,
        _ context: RESPContext, _ onlyNew: Bool, into out: inout RESPWriter
    ) -> Bool {
        if unsafe source.isSame(as: target) {
            if onlyNew { out.integer(0) } else { out.ok() }
            return false
        }
        if onlyNew, unsafe isThere(target, context) {
            out.integer(0)
            return false
        }
        guard unsafe mayOverwrite(source, context), unsafe mayOverwrite(target, context) else {
            out.error(Self.noPermission)
            return false
        }
        return true
    }

    mutating func mayOverwrite(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext
    ) -> Bool {
        guard
            let record = unsafe store.keyspace.get(
                Key(context.table, key, store.keyspace.hashing), at: turn.wallMs)
        else { return unsafe store.writing(context.table, context.asker).admits(key) }
        return store.writing(context.table, context.asker).covers(record)
    }

    /// Ends a copy whose source is missing or may not be read, and deletes the parts written so
    /// far. False: the error has been written.
    ///
    /// A source that expires during the copy is not an error: the target would have expired at the
    /// same time.
    private mutating func endWithoutSource(
        _ walk: MembersWalk, _ found: Found, _ target: UnsafeRawBufferPointer,
        _ context: RESPContext, into out: inout RESPWriter
    ) -> Bool {
        if walk.isChanging { unsafe deleteAfterParts(target, context) }
        if case .refused = found { return false }
        let hasExpired = walk.sourceExpiresAt != 0 && walk.sourceExpiresAt <= turn.wallMs
        guard walk.isChanging, store.limits.evicts, !hasExpired else { return true }
        writeFailure(.outOfMemory, into: &out)
        return false
    }

    /// Only lists and collections can be written in parts.
    private mutating func copiesInSteps(_ walk: MembersWalk, _ record: Record) -> Bool {
        guard record.kind == .list || record.kind.hasMembers else { return false }
        return storesInSteps(walk, valueBytes: unsafe record.written.count)
    }

    /// Copies a record's value and expiry to another key, or the next part of them.
    private mutating func copy(
        _ walk: inout MembersWalk, _ record: Record, to key: UnsafeRawBufferPointer,
        _ context: RESPContext, _ event: KeyEvent, into out: inout RESPWriter
    ) -> Storing {
        let expiry: Expiry = record.expiresAt == 0 ? .never : .at(record.expiresAt)
        if copiesInSteps(walk, record) {
            walk.sourceExpiresAt = record.expiresAt
            if record.kind == .list {
                return unsafe storeNext(
                    &walk, ListForm(record.value), as: key, context, expiry, event, into: &out)
            }
            return unsafe storeNext(
                &walk, Members(record.value), as: key, context, expiry, event, into: &out)
        }
        // Copy the value out first: the value to store must not be inside the arena.
        let resp = unsafe resp
        let room: UnsafeMutableRawBufferPointer
        if record.kind == .list {
            // Leaves out the free space at the list's ends, which may be as large as the list
            // itself.
            let list = unsafe ListForm(record.value)
            unsafe room = unsafe resp.pointee.value.take(ListForm.headBytes + list.used)
            unsafe ListForm.writeHead(
                count: list.count, front: ListForm.headBytes, used: list.used,
                to: room.baseAddress.unsafelyUnwrapped)
            unsafe list.copy(
                0..<list.used,
                to: UnsafeMutableRawBufferPointer(rebasing: room[ListForm.headBytes...]))
        } else {
            let value = unsafe record.written
            unsafe room = unsafe resp.pointee.value.take(value.count)
            unsafe room.copyMemory(from: value)
        }
        let value = unsafe Value(
            record.kind, UnsafeRawBufferPointer(room), contentType: record.contentType)
        let isWritten = unsafe write(
            command(.put, key, context, value: value, expiry: expiry), context, event, into: &out)
        return isWritten ? .done : .refused
    }

    /// COPY. False: a part of a large value is still to be copied.
    mutating func copy(
        _ walk: inout MembersWalk, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) -> Bool {
        if walk.copyOptions == nil { walk.copyOptions = copyOptions(words, context, into: &out) }
        guard let (replaces, table) = walk.copyOptions else { return true }
        var target = context
        target.table = table
        if target.table == context.table, unsafe words[1].isSame(as: words[2]) {
            out.error("ERR source and destination objects are the same")
            return true
        }
        let found = unsafe look(words[1], context, into: &out)
        guard case .record(let record) = found else {
            if unsafe endWithoutSource(walk, found, words[2], target, into: &out) {
                out.integer(walk.isChanging ? 1 : 0)
            }
            return true
        }
        if !walk.isChanging, !replaces, unsafe isThere(words[2], target) {
            out.integer(0)
            return true
        }
        switch unsafe copy(&walk, record, to: words[2], target, .copyTo, into: &out) {
        case .more: return false
        case .refused: break
        case .done: out.integer(1)
        }
        return true
    }

    /// Parses REPLACE and DB. nil: the error has been written.
    private mutating func copyOptions(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) -> (replaces: Bool, table: TableNumber)? {
        var replaces = false
        var target = context.table
        var place = 3
        while place < words.count {
            let option = unsafe words[place]
            if unsafe option.isOption("replace") {
                replaces = true
            } else if unsafe option.isOption("db"), place + 1 < words.count {
                guard let number = unsafe integer(words[place + 1], into: &out) else { return nil }
                guard let table = store.databaseTable(number, beside: context.table) else {
                    out.error("ERR DB index is out of range")
                    return nil
                }
                target = table
                place += 1
            } else {
                out.error(Self.syntaxError)
                return nil
            }
            place += 1
        }
        return (replaces, target)
    }

    mutating func move(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        guard let target = moveTarget(words, context, into: &out) else { return }
        let key = unsafe words[1]
        let found = unsafe look(key, context, into: &out)
        if case .refused = found { return }
        guard case .record(let record) = found, unsafe !isThere(key, target) else {
            return out.integer(0)
        }
        guard unsafe mayOverwrite(key, context) else { return out.error(Self.noPermission) }
        guard store.hasLogRoom(changes: 2, valueBytes: record.valueCount) else {
            return writeFailure(.unwritable, into: &out)
        }
        var walk = MembersWalk()
        guard case .done = unsafe copy(&walk, record, to: key, target, .moveTo, into: &out),
            unsafe write(command(.delete, key, context), context, .moveFrom, into: &out)
        else { return }
        out.integer(1)
    }

    /// The table that MOVE moves to; nil when the error has been written.
    mutating func moveTarget(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) -> RESPContext? {
        guard let number = unsafe integer(words[2], into: &out) else { return nil }
        // Each tenant has its own databases.
        guard let table = store.databaseTable(number, beside: context.table) else {
            out.error("ERR DB index is out of range")
            return nil
        }
        guard table != context.table else {
            out.error("ERR source and destination objects are the same")
            return nil
        }
        var target = context
        target.table = table
        return target
    }

    mutating func moveTarget(_ words: RESPWords, _ context: RESPContext) -> TableNumber? {
        unsafe RESPNumber.integer(words[2]).flatMap {
            store.databaseTable($0, beside: context.table)
        }
    }

    /// The table that `COPY … DB n` copies to; nil without a valid DB option.
    mutating func copyTarget(_ words: RESPWords, _ context: RESPContext) -> TableNumber? {
        // The last DB option wins.
        var table: TableNumber? = nil
        for place in 3..<max(3, words.count - 1) where unsafe words[place].isOption("db") {
            guard let number = unsafe RESPNumber.integer(words[place + 1]) else { return nil }
            // Creates the table if needed: the shard of a key depends on its table.
            table = store.databaseTable(number, beside: context.table)
        }
        return table
    }

    // MARK: Expiry

    mutating func expire(
        _ words: RESPWords, _ context: RESPContext, unitMs: Int64, isRelative: Bool,
        _ facts: CommandFacts, into out: inout RESPWriter
    ) {
        var onlyWithout = false
        var onlyWith = false
        var onlyLater = false
        var onlyEarlier = false
        for place in 3..<max(3, words.count) {
            let option = unsafe words[place]
            if unsafe option.isOption("nx") {
                onlyWithout = true
            } else if unsafe option.isOption("xx") {
                onlyWith = true
            } else if unsafe option.isOption("gt") {
                onlyLater = true
            } else if unsafe option.isOption("lt") {
                onlyEarlier = true
            } else {
                out.begin(error: "ERR Unsupported option ")
                unsafe out.addPrintable(option)
                return out.endLine()
            }
        }
        if onlyWithout, onlyWith || onlyLater || onlyEarlier {
            return out.error("ERR NX and XX, GT or LT options at the same time are not compatible")
        }
        if onlyLater, onlyEarlier {
            return out.error("ERR GT and LT options at the same time are not compatible")
        }
        guard let number = unsafe integer(words[2], into: &out) else { return }
        guard number <= Int64.max / unitMs, number >= Int64.min / unitMs else {
            return badExpiry(facts.command, into: &out)
        }
        let (time, overflows) = (number * unitMs).addingReportingOverflow(
            isRelative ? turn.wallMs : 0)
        if overflows { return badExpiry(facts.command, into: &out) }
        let found = unsafe look(words[1], context, into: &out)
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.integer(0) }
        let current = record.expiresAt
        if onlyWithout && current != 0 || onlyWith && current == 0
            || onlyLater && (current == 0 || time <= current)
            || onlyEarlier && current != 0 && time >= current
        {
            return out.integer(0)
        }
        let isPast = time <= turn.wallMs
        let isDone = unsafe write(
            command(isPast ? .delete : .expire, words[1], context, expiry: .at(time)), context,
            isPast ? .del : .expire, into: &out)
        if isDone { out.integer(1) }
    }

    mutating func timeLeft(
        _ words: RESPWords, _ context: RESPContext, unitMs: Int64, isRelative: Bool,
        into out: inout RESPWriter
    ) {
        let found = unsafe look(words[1], context, into: &out)
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.integer(-2) }
        guard record.expiresAt != 0 else { return out.integer(-1) }
        let time = isRelative ? max(0, record.expiresAt - turn.wallMs) : record.expiresAt
        // Rounds as Redis does. `UInt64` prevents an overflow at the latest possible expiry.
        out.integer(unitMs == 1 ? time : Int64((UInt64(time) + 500) / UInt64(unitMs)))
    }

    mutating func persist(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        let found = unsafe look(words[1], context, into: &out)
        if case .refused = found { return }
        guard case .record(let record) = found, record.expiresAt != 0 else {
            return out.integer(0)
        }
        let isDone = unsafe write(
            command(.expire, words[1], context, expiry: .never), context, .persist, into: &out)
        if isDone { out.integer(1) }
    }

    // MARK: All keys

    /// Continues KEYS for at most `steps` keys. True: the reply is complete.
    mutating func continueWalk(
        _ walk: inout KeysWalk, _ words: RESPWords, _ context: RESPContext, steps: Int,
        into out: inout RESPWriter
    ) -> Bool {
        // Checked once. If the table is closed to the client meanwhile, `access` hides the
        // remaining keys.
        guard !walk.last.isEmpty || mayReadTable(context, into: &out) else { return true }
        let access = store.reading(context.table, context.asker)
        let pattern = unsafe words[1]
        let now = turn.wallMs
        // The number of keys is known only at the end, so the head of the array is inserted last.
        if walk.last.isEmpty { walk.replyStart = out.count }
        let everything = unsafe pattern.count == 1 && pattern[0] == UInt8(ascii: "*")
        let prefix = unsafe UnsafeRawBufferPointer(
            rebasing: pattern[..<min(Glob.plainCount(pattern), Key.bytesMax)])
        let isAtEnd = unsafe walk.last.withUnsafeBytes { last in
            var page = unsafe store.keyspace.list(
                context.table, prefix: prefix, after: last, steps: steps)
            while let record = store.keyspace.next(&page, at: now) {
                guard unsafe everything || Glob.matches(pattern, record.key) else { continue }
                guard access.covers(record) else { continue }
                walk.found += 1
                unsafe out.bulk(record.key)
            }
            if !page.isAtEnd, let record = page.last { walk.next = unsafe Array(record.key) }
            return page.isAtEnd
        }
        guard isAtEnd else {
            swap(&walk.last, &walk.next)
            return false
        }
        out.insertArrayHead(walk.found, at: walk.replyStart)
        return true
    }

    /// How many random keys RANDOMKEY tries. A key may have expired or be hidden from this client.
    private static var randomTries: Int { 64 }

    mutating func randomKey(_ context: RESPContext, into out: inout RESPWriter) {
        guard mayReadTable(context, into: &out) else { return }
        let access = store.reading(context.table, context.asker)
        var generator = SystemRandomNumberGenerator()
        for _ in 0..<Self.randomTries {
            guard let record = store.keyspace.pick(from: context.table, generator.next()) else {
                break
            }
            guard record.expiresAt == 0 || record.expiresAt > turn.wallMs,
                access.covers(record)
            else { continue }
            return unsafe out.bulk(record.key)
        }
        // This client can read almost none of the keys: return the first that it can read.
        let nothing = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var page = unsafe store.keyspace.list(
            context.table, prefix: nothing, after: nothing, steps: 64 * Self.randomTries)
        while let record = store.keyspace.next(&page, at: turn.wallMs) {
            guard access.covers(record) else { continue }
            return unsafe out.bulk(record.key)
        }
        out.null()
    }

    /// After this time, SCAN reads no further page.
    private static var scanNs: UInt64 { 2_000_000 }

    mutating func scan(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        guard var cursor = unsafe ScanCursor(words[1]) else {
            return out.error("ERR invalid cursor")
        }
        var pattern: UnsafeRawBufferPointer? = nil
        var wanted: Int64 = 10
        var kind: ValueKind? = nil
        var hasUnknownKind = false
        var place = 2
        while place < words.count {
            let option = unsafe words[place]
            guard place + 1 < words.count else { return out.error(Self.syntaxError) }
            let value = unsafe words[place + 1]
            if unsafe option.isOption("count") {
                guard let number = unsafe integer(value, into: &out) else { return }
                guard number >= 1 else { return out.error(Self.syntaxError) }
                wanted = number
            } else if unsafe option.isOption("match") {
                unsafe pattern = unsafe value
            } else if unsafe option.isOption("type") {
                kind = unsafe Self.kind(named: value)
                hasUnknownKind = kind == nil
            } else {
                return out.error(Self.syntaxError)
            }
            place += 2
        }
        guard mayReadTable(context, into: &out) else { return }
        let access = store.reading(context.table, context.asker)
        let shards = unsafe state.pointee.shardCount
        let now = turn.wallMs
        let table = context.table
        let start = out.count
        var found = 0
        var seen: Int64 = 0
        if cursor.shard >= shards {
            cursor = .end
        } else {
            cursor.shard = number
            var isMore = true
            var pages = 0
            let startNs = Clock.monotonicNs()
            // The loop is limited by pages and by time: an empty page costs as much as a full one,
            // and a pattern may take long for each key. The client continues from where this call
            // stopped.
            while isMore, seen < wanted, pages < 64,
                pages == 0 || Clock.monotonicNs() &- startNs < Self.scanNs
            {
                pages += 1
                isMore = store.keyspace.walk(&cursor.place) { record in
                    guard record.table == table, !record.isTombstone,
                        record.expiresAt == 0 || record.expiresAt > now
                    else { return }
                    seen += 1
                    if let kind, record.kind != kind, !(kind == .bytes && record.kind == .json) {
                        return
                    }
                    if hasUnknownKind { return }
                    if let pattern = unsafe pattern, unsafe !Glob.matches(pattern, record.key) {
                        return
                    }
                    guard access.covers(record) else { return }
                    found += 1
                    unsafe out.bulk(record.key)
                }
            }
            if !isMore { cursor = number + 1 < shards ? ScanCursor(shard: number + 1) : .end }
        }
        out.insertScanHead(cursor: cursor.text, found, at: start)
    }

    // MARK: Emptying

    mutating func flush(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        if words.count > 2 { return out.error(Self.syntaxError) }
        if words.count == 2, unsafe !words[1].isOption("async"), unsafe !words[1].isOption("sync") {
            return out.error(Self.syntaxError)
        }
        if facts.command == .flushdb {
            store.clear(context.table)
        } else {
            store.noteFlush(of: nil)
            for database in 0..<Int64(RESPDatabases.count) {
                if let table = store.tables.number(ofDatabase: database) { store.clear(table) }
            }
        }
        out.ok()
    }
}

/// The progress of a KEYS command.
struct KeysWalk {
    /// The last key that was read, and a buffer for the next one.
    var last: [UInt8] = []
    var next: [UInt8] = []
    var found = 0
    var replyStart = 0
}

/// Where a SCAN continues: a shard, and a position in its index. Clients see it as one number,
/// which is 0 at the start and at the end.
struct ScanCursor: Equatable {
    /// The lowest 38 bits of an index position are always 0.
    private static let placeShift: UInt64 = 38
    private static let shardBits: UInt64 = 8

    var shard: Int
    var place: UInt64 = 0

    static let end = ScanCursor(shard: 0)

    init(shard: Int) { self.shard = shard }

    init?(_ word: UnsafeRawBufferPointer) {
        guard word.count > 0, word.count <= 20 else { return nil }
        var number: UInt64 = 0
        for place in 0..<word.count {
            let digit = unsafe word[place] &- 0x30
            guard digit < 10 else { return nil }
            let (scaled, overflows) = number.multipliedReportingOverflow(by: 10)
            let (sum, isFull) = scaled.addingReportingOverflow(UInt64(digit))
            if overflows || isFull { return nil }
            number = sum
        }
        shard = Int(number & (1 << Self.shardBits - 1))
        place = (number >> Self.shardBits) << Self.placeShift
    }

    var text: UInt64 { (place >> Self.placeShift) << Self.shardBits | UInt64(shard) }
}
