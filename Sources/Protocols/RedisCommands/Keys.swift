import Buffers
public import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Commands for keys of any type: delete, count, rename, copy, expire, list.
extension Call {
    func delete() {
        // No key is deleted unless the client may delete all of them.
        if words.count > 2 {
            for place in 1..<words.count {
                if let status = refusal(ofReplacing: place) { return refuse(status) }
            }
        }
        var deleted = 0
        for place in 1..<words.count {
            guard let reply = unsafe outcome(ofWriting: command(.delete, words[place]), event: .del)
            else { return }
            if reply.status == .deleted { deleted += 1 }
        }
        out.writeInteger(deleted)
    }

    func countKeys() {
        var found = 0
        for place in 1..<words.count {
            switch look(words[place]) {
            case .refused: return
            case .missing: break
            case .record: found += 1
            }
        }
        out.writeInteger(found)
    }

    func type() {
        switch look(words[1]) {
        case .refused: break
        case .missing: out.writeSimpleString("none")
        case .record(let record):
            switch unsafe record.kind {
            case .json, .bytes: out.writeSimpleString("string")
            case .list: out.writeSimpleString("list")
            case .hash: out.writeSimpleString("hash")
            case .set: out.writeSimpleString("set")
            case .sortedSet: out.writeSimpleString("zset")
            case .log: out.writeSimpleString("stream")
            }
        }
    }

    func object() {
        let name = words[1]
        if name.equalsOption("help"), words.count == 2 { return out.help(.object) }
        let isKnown =
            name.equalsOption("encoding") || name.equalsOption("refcount")
            || name.equalsOption("idletime")
            || name.equalsOption("freq")
        guard isKnown else { return out.unknownSubcommand(.object, name) }
        guard words.count == 3 else {
            return out.wrongSubcommandArity(.object, name)
        }
        let found = look(words[2])
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.writeNull() }
        if name.equalsOption("refcount") {
            out.writeInteger(1)
        } else if name.equalsOption("idletime") {
            unsafe out.writeInteger(max(0, (store.wallMs - record.timestamp) / 1000))
        } else if name.equalsOption("freq") {
            out.writeError(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust."
            )
        } else {
            unsafe out.writeBulk(encoding(of: record))
        }
    }

    /// The encoding that Redis would use for the value.
    func encoding(of record: Record) -> StaticString {
        if unsafe record.kind == .list { return "quicklist" }
        if unsafe record.kind == .log { return "stream" }
        if unsafe record.kind.hasMembers { return unsafe encoding(of: Members(record.value)) }
        let text = unsafe text(record)
        let embeddedMax = 44
        if RESPNumber.parseInteger(text) != nil { return "int" }
        return text.count <= embeddedMax ? "embstr" : "raw"
    }

    @unsafe private func encoding(of members: Members) -> StaticString {
        let kind = members.kind == .hash ? "hash" : "zset"
        let (packedMax, wordMax, numbersMax) = scratch.tunables.withLock {
            (
                $0.number("\(kind)-max-listpack-entries"), $0.number("\(kind)-max-listpack-value"),
                $0.number("set-max-intset-entries")
            )
        }
        let all = 0..<members.count
        if members.kind == .set {
            guard Int64(members.count) <= numbersMax else { return "hashtable" }
            var areNumbers = true
            unsafe members.forEach(all) {
                areNumbers = areNumbers && RESPNumber.parseInteger($0.name) != nil
            }
            return areNumbers ? "intset" : "hashtable"
        }
        var isPacked = Int64(members.count) <= packedMax
        if isPacked {
            unsafe members.forEach(all) {
                isPacked =
                    isPacked && Int64($0.name.count) <= wordMax
                    && Int64($0.value.count) <= wordMax
            }
        }
        if isPacked, unsafe members.hasExpiries { return "listpackex" }
        if isPacked { return "listpack" }
        return members.kind == .hash ? "hashtable" : "skiplist"
    }

    /// The kind of value for a type name that TYPE returns.
    private static func kind(named word: RawSpan) -> ValueKind? {
        if word.equalsOption("string") { return .bytes }
        if word.equalsOption("list") { return .list }
        if word.equalsOption("hash") { return .hash }
        if word.equalsOption("set") { return .set }
        if word.equalsOption("stream") { return .log }
        return word.equalsOption("zset") ? .sortedSet : nil
    }

    // MARK: Renaming and copying

    /// RENAME and RENAMENX. False: a part of a large value is still to be copied.
    func rename(_ walk: inout MembersWalk, onlyNew: Bool) -> Bool {
        let source = words[1]
        let target = words[2]
        let found = look(source)
        guard case .record(let record) = found else {
            guard endWithoutSource(walk, found, target) else {
                return true
            }
            guard walk.isChanging else {
                out.writeError("ERR no such key")
                return true
            }
            if onlyNew { out.writeInteger(1) } else { out.writeOK() }
            return true
        }
        if !walk.isChanging {
            guard mayRename(source, target, onlyNew) else {
                return true
            }
            // Both changes need journal space. With space for only one, the record would exist
            // under both keys.
            guard
                unsafe copiesInSteps(walk, record)
                    || store.hasJournalCapacity(changes: 2, valueBytes: record.valueCount)
            else {
                refuse(.unwritable)
                return true
            }
        }
        switch unsafe copy(&walk, record, to: target, .renameTo) {
        case .more: return false
        case .refused: return true
        case .done: break
        }
        if walk.isChanging {
            deleteAfterParts(source)
            note(.renameFrom, source)
        } else {
            guard delete(source, event: .renameFrom) else { return true }
        }
        if onlyNew { out.writeInteger(1) } else { out.writeOK() }
        return true
    }

    /// Checks whether a rename should go ahead. False: the reply has been written.
    private func mayRename(_ source: RawSpan, _ target: RawSpan, _ onlyNew: Bool) -> Bool {
        if source.equals(target) {
            if onlyNew { out.writeInteger(0) } else { out.writeOK() }
            return false
        }
        if onlyNew, isThere(target) {
            out.writeInteger(0)
            return false
        }
        guard mayOverwrite(source), mayOverwrite(target) else {
            out.writeError(RedisError.noPermission)
            return false
        }
        return true
    }

    /// Ends a copy whose source is missing or may not be read, and deletes the parts written so
    /// far. False: the error has been written.
    ///
    /// A source that expires during the copy is not an error: the target would have expired at the
    /// same time.
    private func endWithoutSource(_ walk: MembersWalk, _ found: Found, _ target: RawSpan) -> Bool {
        if walk.isChanging { deleteAfterParts(target) }
        if case .refused = found { return false }
        let hasExpired = walk.sourceExpiresAt != 0 && walk.sourceExpiresAt <= store.wallMs
        guard walk.isChanging, store.limits.evicts, !hasExpired else { return true }
        refuse(.outOfMemory)
        return false
    }

    /// The parts of a log lie in the slot of its key, and cannot follow it. False: the error has been
    /// written.
    func mayLeaveKey(_ record: Record) -> Bool {
        guard unsafe record.kind == .log else { return true }
        if unsafe store.hasStrongLogs(record.table) {
            refuse(.strongLog)
            return false
        }
        guard unsafe Log(record).hasParts else { return true }
        out.writeError(
            "ERR a stream cannot be renamed, moved or copied once it has had 16 KiB of entries, a group, a producer or keep_for"
        )
        return false
    }

    /// Only lists and collections can be written in parts.
    private func copiesInSteps(_ walk: MembersWalk, _ record: Record) -> Bool {
        guard unsafe record.kind == .list || record.kind.hasMembers else { return false }
        return storesInSteps(walk, valueBytes: unsafe record.usedValue.count)
    }

    /// Copies a record's value and expiry to another key, or the next part of them.
    func copy(
        _ walk: inout MembersWalk, _ record: Record, to key: RawSpan, _ event: KeyEvent
    ) -> Storing {
        guard unsafe mayLeaveKey(record) else { return .refused }
        let expiry: Expiry = unsafe record.expiresAt == 0 ? .never : .at(record.expiresAt)
        if unsafe copiesInSteps(walk, record) {
            walk.sourceExpiresAt = unsafe record.expiresAt
            if unsafe record.kind == .list {
                return unsafe storeNext(&walk, ListEncoding(record.value), as: key, expiry, event)
            }
            return unsafe storeNext(&walk, Members(record.value), as: key, expiry, event)
        }
        // Copy the value out first: the value to store must not be inside the arena.
        let room: UnsafeMutableRawBufferPointer
        if unsafe record.kind == .list {
            // Leaves out the free space at the list's ends, which may be as large as the list
            // itself.
            let list = unsafe ListEncoding(record.value)
            unsafe room = scratch.value.reserve(ListEncoding.headBytes + list.used)
            unsafe ListEncoding.writeHead(
                count: list.count, front: ListEncoding.headBytes, used: list.used,
                to: room.baseAddress.unsafelyUnwrapped)
            unsafe list.copy(
                0..<list.used,
                to: UnsafeMutableRawBufferPointer(rebasing: room[ListEncoding.headBytes...]))
        } else {
            let value = unsafe record.usedValue
            unsafe room = scratch.value.reserve(value.count)
            unsafe room.copyMemory(from: value)
        }
        let value = unsafe Value(
            record.kind, UnsafeRawBufferPointer(room), contentType: record.contentType)
        return unsafe writeCopy(value, to: key, expiry, event) ? .done : .refused
    }

    /// Stores the whole value of another key. False: the error has been written.
    func writeCopy(_ value: Value, to key: RawSpan, _ expiry: Expiry, _ event: KeyEvent) -> Bool {
        store.keyspace.setCopyingLog(value.kind == .log)
        defer { store.keyspace.setCopyingLog(false) }
        return unsafe write(command(.put, key, value: value, expiry: expiry), event: event)
    }

    /// COPY. False: a part of a large value is still to be copied.
    func copy(_ walk: inout MembersWalk) -> Bool {
        if walk.copyOptions == nil { walk.copyOptions = copyOptions() }
        guard let options = walk.copyOptions else { return true }
        let target = inTable(options.table)
        if options.table == context.table, words[1].equals(words[2]) {
            out.writeError(Self.sameObjects)
            return true
        }
        let found = look(words[1])
        guard case .record(let record) = found else {
            if target.endWithoutSource(walk, found, words[2]) {
                out.writeInteger(walk.isChanging ? 1 : 0)
            }
            return true
        }
        if !walk.isChanging, !options.replaces, target.isThere(words[2]) {
            out.writeInteger(0)
            return true
        }
        switch unsafe target.copy(&walk, record, to: words[2], .copyTo) {
        case .more: return false
        case .refused: break
        case .done: out.writeInteger(1)
        }
        return true
    }

    func move() {
        guard let options = copyOptions() else { return }
        let target = inTable(options.table)
        let key = words[1]
        let found = look(key)
        if case .refused = found { return }
        guard case .record(let record) = found, !target.isThere(key) else {
            return out.writeInteger(0)
        }
        guard mayOverwrite(key) else { return out.writeError(RedisError.noPermission) }
        guard unsafe store.hasJournalCapacity(changes: 2, valueBytes: record.valueCount) else {
            return refuse(.unwritable)
        }
        var walk = MembersWalk()
        guard case .done = unsafe target.copy(&walk, record, to: key, .moveTo),
            delete(key, event: .moveFrom)
        else { return }
        out.writeInteger(1)
    }

    /// Where COPY, MOVE or RENAME writes, and whether it may replace a record there. nil: the error
    /// has been written.
    public func copyOptions() -> CopyOptions? {
        var options = CopyOptions(replaces: facts.command == .rename, table: context.table)
        if facts.command == .move {
            guard let table = database(words[2]) else { return nil }
            guard table != context.table else {
                out.writeError(Self.sameObjects)
                return nil
            }
            options.table = table
        }
        var place = 3
        while place < words.count {
            let option = words[place]
            if option.equalsOption("replace") {
                options.replaces = true
            } else if option.equalsOption("db"), place + 1 < words.count {
                guard let table = database(words[place + 1]) else { return nil }
                options.table = table
                place += 1
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            place += 1
        }
        return options
    }

    private static var sameObjects: StaticString {
        "ERR source and destination objects are the same"
    }

    /// The table of one of the client's databases, created if needed. nil: the error has been written.
    private func database(_ word: RawSpan) -> TableNumber? {
        guard let number = integer(word) else { return nil }
        if let table = store.databaseTable(number, beside: context.table) { return table }
        out.writeError("ERR DB index is out of range")
        return nil
    }

    // MARK: Expiry

    func expire(unitMs: Int64, isRelative: Bool) {
        var onlyWithout = false
        var onlyWith = false
        var onlyLater = false
        var onlyEarlier = false
        for place in 3..<max(3, words.count) {
            let option = words[place]
            if option.equalsOption("nx") {
                onlyWithout = true
            } else if option.equalsOption("xx") {
                onlyWith = true
            } else if option.equalsOption("gt") {
                onlyLater = true
            } else if option.equalsOption("lt") {
                onlyEarlier = true
            } else {
                return out.error("ERR Unsupported option ", word: option)
            }
        }
        if onlyWithout, onlyWith || onlyLater || onlyEarlier {
            return out.writeError(
                "ERR NX and XX, GT or LT options at the same time are not compatible")
        }
        if onlyLater, onlyEarlier {
            return out.writeError("ERR GT and LT options at the same time are not compatible")
        }
        guard let number = integer(words[2]) else { return }
        guard number <= Int64.max / unitMs, number >= Int64.min / unitMs else {
            return badExpiry()
        }
        let (time, overflows) = (number * unitMs).addingReportingOverflow(
            isRelative ? store.wallMs : 0)
        if overflows { return badExpiry() }
        let found = look(words[1])
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.writeInteger(0) }
        let current = unsafe record.expiresAt
        if onlyWithout && current != 0 || onlyWith && current == 0
            || onlyLater && (current == 0 || time <= current)
            || onlyEarlier && current != 0 && time >= current
        {
            return out.writeInteger(0)
        }
        if expire(words[1], at: time) { out.writeInteger(1) }
    }

    /// Sets a key's expiry. A time in the past deletes the key. False: the write was refused.
    @discardableResult
    func expire(_ key: RawSpan, at time: Int64) -> Bool {
        let isPast = time <= store.wallMs
        return unsafe write(
            command(isPast ? .delete : .expire, key, expiry: .at(time)),
            event: isPast ? .del : .expire)
    }

    func timeLeft(unitMs: Int64, isRelative: Bool) {
        let found = look(words[1])
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.writeInteger(-2) }
        guard unsafe record.expiresAt != 0 else { return out.writeInteger(-1) }
        let time = unsafe isRelative ? max(0, record.expiresAt - store.wallMs) : record.expiresAt
        // Rounds as Redis does. `UInt64` prevents an overflow at the latest possible expiry.
        out.writeInteger(unitMs == 1 ? time : Int64((UInt64(time) + 500) / UInt64(unitMs)))
    }

    func persist() {
        let found = look(words[1])
        if case .refused = found { return }
        guard case .record(let record) = found, unsafe record.expiresAt != 0 else {
            return out.writeInteger(0)
        }
        let isDone = unsafe write(command(.expire, words[1], expiry: .never), event: .persist)
        if isDone { out.writeInteger(1) }
    }

    // MARK: All keys

    /// Continues KEYS for at most `steps` keys. True: the reply is complete.
    func continueWalk(_ walk: inout KeysWalk, steps: Int) -> Bool {
        // Checked once. If the table is closed to the client meanwhile, `access` hides the
        // remaining keys.
        guard !walk.last.isEmpty || mayReadTable() else { return true }
        let access = store.readAccess(to: context.table, for: context.caller)
        let primaryGroups = store.primaryRecords(of: context.table)
        let pattern = words[1]
        let now = store.wallMs
        // The number of keys is known only at the end, so the head of the array is inserted last.
        if walk.last.isEmpty { walk.replyStart = out.count }
        let everything = pattern.count == 1 && pattern[0] == UInt8(ascii: "*")
        let prefix = pattern.extracting(..<min(Glob.literalPrefixLength(pattern), Key.bytesMax))
        let isAtEnd = unsafe walk.last.withUnsafeBytes { last in
            var page = unsafe store.keyspace.beginListing(
                context.table, prefix: prefix, after: last.bytes, steps: steps)
            while let record = unsafe store.keyspace.nextRecord(&page, at: now) {
                guard unsafe everything || Glob.matches(pattern, record.key.bytes) else { continue }
                guard unsafe access.permits(record), unsafe primaryGroups?.contains(record) != false
                else {
                    continue
                }
                walk.found += 1
                unsafe out.writeBulk(record.key)
            }
            if !page.isAtEnd, let record = unsafe page.last { walk.next = unsafe Array(record.key) }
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

    func randomKey() {
        guard mayReadTable() else { return }
        let access = store.readAccess(to: context.table, for: context.caller)
        let primaryGroups = store.primaryRecords(of: context.table)
        var generator = SystemRandomNumberGenerator()
        for _ in 0..<Self.randomTries {
            guard
                let record = unsafe store.keyspace.randomRecord(
                    from: context.table, random: generator.next())
            else {
                break
            }
            guard unsafe record.expiresAt == 0 || record.expiresAt > store.wallMs,
                unsafe access.permits(record), unsafe primaryGroups?.contains(record) != false
            else { continue }
            return unsafe out.writeBulk(record.key)
        }
        // This client can read almost none of the keys: return the first that it can read.
        var page = store.keyspace.beginListing(
            context.table, prefix: RawSpan(), after: RawSpan(), steps: 64 * Self.randomTries
        )
        while let record = unsafe store.keyspace.nextRecord(&page, at: store.wallMs) {
            guard unsafe access.permits(record), unsafe primaryGroups?.contains(record) != false
            else {
                continue
            }
            return unsafe out.writeBulk(record.key)
        }
        out.writeNull()
    }

    /// After this time, SCAN reads no further page.
    private static var scanNs: UInt64 { 2_000_000 }

    func scan() {
        guard var cursor = ScanCursor(words[1]) else {
            return out.writeError("ERR invalid cursor")
        }
        var patternPlace: Int? = nil
        var wanted: Int64 = 10
        var kind: ValueKind? = nil
        var hasUnknownKind = false
        var place = 2
        while place < words.count {
            let option = words[place]
            guard place + 1 < words.count else { return out.writeError(RedisError.syntax) }
            let value = words[place + 1]
            if option.equalsOption("count") {
                guard let number = integer(value) else { return }
                guard number >= 1 else { return out.writeError(RedisError.syntax) }
                wanted = number
            } else if option.equalsOption("match") {
                patternPlace = place + 1
            } else if option.equalsOption("type") {
                kind = Self.kind(named: value)
                hasUnknownKind = kind == nil
            } else {
                return out.writeError(RedisError.syntax)
            }
            place += 2
        }
        guard mayReadTable() else { return }
        let access = store.readAccess(to: context.table, for: context.caller)
        let primaryGroups = store.primaryRecords(of: context.table)
        let shards = store.shardCount
        let now = store.wallMs
        let table = context.table
        let start = out.count
        var found = 0
        var seen: Int64 = 0
        if cursor.shard >= shards {
            cursor = .end
        } else {
            cursor.shard = store.shard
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
                isMore = unsafe store.keyspace.scanRecords(&cursor.place) { record in
                    guard unsafe record.table == table, unsafe !record.isTombstone,
                        unsafe record.expiresAt == 0 || record.expiresAt > now,
                        unsafe primaryGroups?.contains(record) != false
                    else { return }
                    seen += 1
                    if let kind, unsafe record.kind != kind,
                        unsafe !(kind == .bytes && record.kind == .json)
                    {
                        return
                    }
                    if hasUnknownKind { return }
                    if let patternPlace, unsafe !Glob.matches(words[patternPlace], record.key.bytes)
                    {
                        return
                    }
                    guard unsafe access.permits(record) else { return }
                    found += 1
                    unsafe out.writeBulk(record.key)
                }
            }
            if !isMore {
                cursor = store.shard + 1 < shards ? ScanCursor(shard: store.shard + 1) : .end
            }
        }
        out.insertScanHead(cursor: cursor.text, count: found, at: start)
    }

    // MARK: Emptying

    func flush() {
        if words.count > 2 { return out.writeError(RedisError.syntax) }
        if words.count == 2, !words[1].equalsOption("async"), !words[1].equalsOption("sync") {
            return out.writeError(RedisError.syntax)
        }
        if facts.command == .flushdb {
            store.clearTable(context.table)
        } else {
            store.recordFlush(of: nil)
            for database in 0..<Int64(RESPDatabases.count) {
                if let table = store.tables.number(ofDatabase: database) { store.clearTable(table) }
            }
        }
        out.writeOK()
    }
}

public struct CopyOptions {
    public var replaces: Bool
    public var table: TableNumber
}

/// The progress of a KEYS command.
public struct KeysWalk {
    /// The last key that was read, and a buffer for the next one.
    var last: [UInt8] = []
    var next: [UInt8] = []
    var found = 0
    var replyStart = 0

    public init() {}
}

/// Where a SCAN continues: a shard, and a position in its index. Clients see it as one number,
/// which is 0 at the start and at the end.
public struct ScanCursor: Equatable, Sendable {
    /// The lowest 38 bits of an index position are always 0.
    private static let placeShift: UInt64 = 38
    private static let shardBits: UInt64 = 8

    public var shard: Int
    var place: UInt64 = 0

    public static let end = ScanCursor(shard: 0)

    public init(shard: Int) { self.shard = shard }

    static func number(_ word: RawSpan) -> UInt64? {
        guard word.count > 0, word.count <= 20 else { return nil }
        var number: UInt64 = 0
        for place in 0..<word.count {
            let digit = word[place] &- 0x30
            guard digit < 10 else { return nil }
            let (scaled, isOver) = number.multipliedReportingOverflow(by: 10)
            let (sum, isFull) = scaled.addingReportingOverflow(UInt64(digit))
            if isOver || isFull { return nil }
            number = sum
        }
        return number
    }

    public init?(_ word: RawSpan) {
        guard let number = Self.number(word) else { return nil }
        shard = Int(number & (1 << Self.shardBits - 1))
        place = (number >> Self.shardBits) << Self.placeShift
    }

    public var text: UInt64 { (place >> Self.placeShift) << Self.shardBits | UInt64(shard) }
}
