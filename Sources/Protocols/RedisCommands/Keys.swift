import Buffers
public import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Commands for keys of any type: delete, count, rename, copy, expire, list.
extension Call {
    func deleteKeys() {
        // No key is deleted unless the client may delete all of them.
        if arguments.count > 2 {
            for index in 1..<arguments.count {
                if let status = refusalToReplaceKey(at: index) { return refuseWrite(status) }
            }
        }
        var deleted = 0
        for index in 1..<arguments.count {
            guard
                let reply = unsafe writeReturningOutcome(
                    makeCommand(.delete, arguments[index]), event: .del)
            else { return }
            if reply.status == .deleted { deleted += 1 }
        }
        out.writeInteger(deleted)
    }

    func countExistingKeys() {
        var found = 0
        for index in 1..<arguments.count {
            switch lookUp(arguments[index]) {
            case .refused: return
            case .missing: break
            case .record: found += 1
            }
        }
        out.writeInteger(found)
    }

    func replyWithKeyType() {
        switch lookUp(arguments[1]) {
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

    func handleObjectCommand() {
        let name = arguments[1]
        if name.equalsOption("help"), arguments.count == 2 { return out.writeHelp(for: .object) }
        let isKnown =
            name.equalsOption("encoding") || name.equalsOption("refcount")
            || name.equalsOption("idletime")
            || name.equalsOption("freq")
        guard isKnown else { return out.writeUnknownSubcommandError(.object, name) }
        guard arguments.count == 3 else {
            return out.writeWrongSubcommandArityError(.object, name)
        }
        let found = lookUp(arguments[2])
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
        let text = unsafe stringValue(of: record)
        let embeddedMax = 44
        if RESPNumber.parseInteger(text) != nil { return "int" }
        return text.count <= embeddedMax ? "embstr" : "raw"
    }

    @unsafe private func encoding(of members: Members) -> StaticString {
        let kind = members.kind == .hash ? "hash" : "zset"
        let (packedMax, valueBytesMax, numbersMax) = scratch.tunables.withLock {
            (
                $0.integerValue(of: "\(kind)-max-listpack-entries"),
                $0.integerValue(of: "\(kind)-max-listpack-value"),
                $0.integerValue(of: "set-max-intset-entries")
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
                    isPacked && Int64($0.name.count) <= valueBytesMax
                    && Int64($0.value.count) <= valueBytesMax
            }
        }
        if isPacked, unsafe members.hasExpiries { return "listpackex" }
        if isPacked { return "listpack" }
        return members.kind == .hash ? "hashtable" : "skiplist"
    }

    /// The kind of value for a type name that TYPE returns.
    private static func valueKind(named argument: RawSpan) -> ValueKind? {
        if argument.equalsOption("string") { return .bytes }
        if argument.equalsOption("list") { return .list }
        if argument.equalsOption("hash") { return .hash }
        if argument.equalsOption("set") { return .set }
        if argument.equalsOption("stream") { return .log }
        return argument.equalsOption("zset") ? .sortedSet : nil
    }

    // MARK: Renaming and copying

    /// RENAME and RENAMENX. False: a part of a large value is still to be copied.
    func renameKey(_ walk: inout MembersWalk, onlyNew: Bool) -> Bool {
        let source = arguments[1]
        let target = arguments[2]
        let found = lookUp(source)
        guard case .record(let record) = found else {
            guard endCopyWithoutSource(walk, lookup: found, target: target) else {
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
            guard mayRename(source, to: target, onlyNew: onlyNew) else {
                return true
            }
            // Both changes need journal space. With space for only one, the record would exist
            // under both keys.
            guard
                unsafe shouldCopyInSteps(walk, record)
                    || store.hasJournalCapacity(changes: 2, valueBytes: record.valueCount)
            else {
                refuseWrite(.unwritable)
                return true
            }
        }
        switch unsafe copyValue(&walk, of: record, to: target, event: .renameTo) {
        case .more: return false
        case .refused: return true
        case .done: break
        }
        if walk.isChanging {
            deleteUsingReservedSpace(source)
            emitEvent(.renameFrom, key: source)
        } else {
            guard delete(source, event: .renameFrom) else { return true }
        }
        if onlyNew { out.writeInteger(1) } else { out.writeOK() }
        return true
    }

    /// Checks whether a rename should go ahead. False: the reply has been written.
    private func mayRename(_ source: RawSpan, to target: RawSpan, onlyNew: Bool) -> Bool {
        if source.equals(target) {
            if onlyNew { out.writeInteger(0) } else { out.writeOK() }
            return false
        }
        if onlyNew, writableKeyExists(target) {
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
    private func endCopyWithoutSource(_ walk: MembersWalk, lookup found: Lookup, target: RawSpan)
        -> Bool
    {
        if walk.isChanging { deleteUsingReservedSpace(target) }
        if case .refused = found { return false }
        let hasExpired = walk.sourceExpiresAt != 0 && walk.sourceExpiresAt <= store.wallMs
        guard walk.isChanging, store.limits.evicts, !hasExpired else { return true }
        refuseWrite(.outOfMemory)
        return false
    }

    /// The parts of a log lie in the slot of its key, and cannot follow it. False: the error has been
    /// written.
    func mayCopyToOtherKey(_ record: Record) -> Bool {
        guard unsafe record.kind == .log else { return true }
        guard unsafe Log(record).hasParts else { return true }
        out.writeError(
            "ERR a stream cannot be renamed, moved or copied once it has had 16 KiB of entries (1 KiB with keep), a group, a producer or keep_for"
        )
        return false
    }

    /// Only lists and collections can be written in parts.
    private func shouldCopyInSteps(_ walk: MembersWalk, _ record: Record) -> Bool {
        guard unsafe record.kind == .list || record.kind.hasMembers else { return false }
        return shouldStoreInSteps(walk, valueBytes: unsafe record.usedValue.count)
    }

    /// Copies a record's value and expiry to another key, or the next part of them.
    func copyValue(
        _ walk: inout MembersWalk, of record: Record, to key: RawSpan, event: KeyEvent
    ) -> StoreProgress {
        guard unsafe mayCopyToOtherKey(record) else { return .refused }
        let expiry: Expiry = unsafe record.expiresAt == 0 ? .never : .at(record.expiresAt)
        if unsafe shouldCopyInSteps(walk, record) {
            walk.sourceExpiresAt = unsafe record.expiresAt
            if unsafe record.kind == .list {
                return unsafe storeNextPart(
                    &walk, of: ListEncoding(record.value), as: key, expiry: expiry, event: event)
            }
            return unsafe storeNextPart(
                &walk, of: Members(record.value), as: key, expiry: expiry, event: event)
        }
        // Copy the value out first: the value to store must not be inside the arena.
        let buffer: UnsafeMutableRawBufferPointer
        if unsafe record.kind == .list {
            // Leaves out the free space at the list's ends, which may be as large as the list
            // itself.
            let list = unsafe ListEncoding(record.value)
            unsafe buffer = scratch.value.reserve(ListEncoding.headBytes + list.used)
            unsafe ListEncoding.writeHead(
                count: list.count, front: ListEncoding.headBytes, used: list.used,
                to: buffer.baseAddress.unsafelyUnwrapped)
            unsafe list.copy(
                0..<list.used,
                to: UnsafeMutableRawBufferPointer(rebasing: buffer[ListEncoding.headBytes...]))
        } else {
            let value = unsafe record.usedValue
            unsafe buffer = scratch.value.reserve(value.count)
            unsafe buffer.copyMemory(from: value)
        }
        let value = unsafe Value(
            record.kind, UnsafeRawBufferPointer(buffer), contentType: record.contentType)
        return unsafe writeCopy(value, to: key, expiry: expiry, event: event) ? .done : .refused
    }

    /// Stores the whole value of another key. False: the error has been written.
    func writeCopy(_ value: Value, to key: RawSpan, expiry: Expiry, event: KeyEvent) -> Bool {
        store.setCopyingLog(value.kind == .log)
        defer { store.setCopyingLog(false) }
        var value = unsafe value
        var head: [UInt8] = []
        defer { extendLifetime(head) }
        if value.kind == .log, let old = unsafe uncheckedRecord(key), unsafe old.kind == .log {
            head = unsafe Log(value.bytes).succeeding(Log(old))
            unsafe value = Value(.log, head.bytes.unsafeBuffer)
        }
        return unsafe write(makeCommand(.put, key, value: value, expiry: expiry), event: event)
    }

    /// COPY. False: a part of a large value is still to be copied.
    func copyKey(_ walk: inout MembersWalk) -> Bool {
        if walk.copyOptions == nil { walk.copyOptions = parseCopyOptions() }
        guard let options = walk.copyOptions else { return true }
        let target = inTable(options.table)
        if options.table == context.table, arguments[1].equals(arguments[2]) {
            out.writeError(Self.sameObjects)
            return true
        }
        let found = lookUp(arguments[1])
        guard case .record(let record) = found else {
            if target.endCopyWithoutSource(walk, lookup: found, target: arguments[2]) {
                out.writeInteger(walk.isChanging ? 1 : 0)
            }
            return true
        }
        if !walk.isChanging, !options.replaces, target.writableKeyExists(arguments[2]) {
            out.writeInteger(0)
            return true
        }
        switch unsafe target.copyValue(&walk, of: record, to: arguments[2], event: .copyTo) {
        case .more: return false
        case .refused: break
        case .done: out.writeInteger(1)
        }
        return true
    }

    func moveKeyToDatabase() {
        guard let options = parseCopyOptions() else { return }
        let target = inTable(options.table)
        let key = arguments[1]
        let found = lookUp(key)
        if case .refused = found { return }
        guard case .record(let record) = found, !target.writableKeyExists(key) else {
            return out.writeInteger(0)
        }
        guard mayOverwrite(key) else { return out.writeError(RedisError.noPermission) }
        guard unsafe store.hasJournalCapacity(changes: 2, valueBytes: record.valueCount) else {
            return refuseWrite(.unwritable)
        }
        var walk = MembersWalk()
        guard case .done = unsafe target.copyValue(&walk, of: record, to: key, event: .moveTo),
            delete(key, event: .moveFrom)
        else { return }
        out.writeInteger(1)
    }

    /// Where COPY, MOVE or RENAME writes, and whether it may replace a record there. nil: the error
    /// has been written.
    public func parseCopyOptions() -> CopyOptions? {
        var options = CopyOptions(replaces: metadata.command == .rename, table: context.table)
        if metadata.command == .move {
            guard let table = parseDatabase(arguments[2]) else { return nil }
            guard table != context.table else {
                out.writeError(Self.sameObjects)
                return nil
            }
            options.table = table
        }
        var index = 3
        while index < arguments.count {
            let option = arguments[index]
            if option.equalsOption("replace") {
                options.replaces = true
            } else if option.equalsOption("db"), index + 1 < arguments.count {
                guard let table = parseDatabase(arguments[index + 1]) else { return nil }
                options.table = table
                index += 1
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            index += 1
        }
        return options
    }

    private static var sameObjects: StaticString {
        "ERR source and destination objects are the same"
    }

    /// The table of one of the client's databases, created if needed. nil: the error has been written.
    private func parseDatabase(_ argument: RawSpan) -> TableNumber? {
        guard let number = parseInteger(argument) else { return nil }
        if let table = store.databaseTable(number, beside: context.table) { return table }
        out.writeError("ERR DB index is out of range")
        return nil
    }

    // MARK: Expiry

    func expireKey(unitMs: Int64, isRelative: Bool) {
        var onlyWithout = false
        var onlyWith = false
        var onlyLater = false
        var onlyEarlier = false
        for index in 3..<max(3, arguments.count) {
            let option = arguments[index]
            if option.equalsOption("nx") {
                onlyWithout = true
            } else if option.equalsOption("xx") {
                onlyWith = true
            } else if option.equalsOption("gt") {
                onlyLater = true
            } else if option.equalsOption("lt") {
                onlyEarlier = true
            } else {
                return out.writeError("ERR Unsupported option ", quoting: option)
            }
        }
        if onlyWithout, onlyWith || onlyLater || onlyEarlier {
            return out.writeError(
                "ERR NX and XX, GT or LT options at the same time are not compatible")
        }
        if onlyLater, onlyEarlier {
            return out.writeError("ERR GT and LT options at the same time are not compatible")
        }
        guard let number = parseInteger(arguments[2]) else { return }
        guard number <= Int64.max / unitMs, number >= Int64.min / unitMs else {
            return refuseInvalidExpiry()
        }
        let (time, overflows) = (number * unitMs).addingReportingOverflow(
            isRelative ? store.wallMs : 0)
        if overflows { return refuseInvalidExpiry() }
        let found = lookUp(arguments[1])
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.writeInteger(0) }
        let current = unsafe record.expiresAt
        if onlyWithout && current != 0 || onlyWith && current == 0
            || onlyLater && (current == 0 || time <= current)
            || onlyEarlier && current != 0 && time >= current
        {
            return out.writeInteger(0)
        }
        if setExpiry(of: arguments[1], to: time) { out.writeInteger(1) }
    }

    /// Sets a key's expiry. A time in the past deletes the key. False: the write was refused.
    @discardableResult
    func setExpiry(of key: RawSpan, to time: Int64) -> Bool {
        let isPast = time <= store.wallMs
        return unsafe write(
            makeCommand(isPast ? .delete : .expire, key, expiry: .at(time)),
            event: isPast ? .del : .expire)
    }

    func replyWithTimeToLive(unitMs: Int64, isRelative: Bool) {
        let found = lookUp(arguments[1])
        if case .refused = found { return }
        guard case .record(let record) = found else { return out.writeInteger(-2) }
        guard unsafe record.expiresAt != 0 else { return out.writeInteger(-1) }
        let time = unsafe isRelative ? max(0, record.expiresAt - store.wallMs) : record.expiresAt
        // Rounds as Redis does. `UInt64` prevents an overflow at the latest possible expiry.
        out.writeInteger(unitMs == 1 ? time : Int64((UInt64(time) + 500) / UInt64(unitMs)))
    }

    func removeExpiry() {
        let found = lookUp(arguments[1])
        if case .refused = found { return }
        guard case .record(let record) = found, unsafe record.expiresAt != 0 else {
            return out.writeInteger(0)
        }
        let isDone = unsafe write(
            makeCommand(.expire, arguments[1], expiry: .never), event: .persist)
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
        let pattern = arguments[1]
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

    func replyWithRandomKey() {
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

    func scanKeys() {
        guard var cursor = ScanCursor(arguments[1]) else {
            return out.writeError("ERR invalid cursor")
        }
        var patternIndex: Int? = nil
        var wanted: Int64 = 10
        var kind: ValueKind? = nil
        var hasUnknownKind = false
        var index = 2
        while index < arguments.count {
            let option = arguments[index]
            guard index + 1 < arguments.count else { return out.writeError(RedisError.syntax) }
            let value = arguments[index + 1]
            if option.equalsOption("count") {
                guard let number = parseInteger(value) else { return }
                guard number >= 1 else { return out.writeError(RedisError.syntax) }
                wanted = number
            } else if option.equalsOption("match") {
                patternIndex = index + 1
            } else if option.equalsOption("type") {
                kind = Self.valueKind(named: value)
                hasUnknownKind = kind == nil
            } else {
                return out.writeError(RedisError.syntax)
            }
            index += 2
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
                isMore = unsafe store.keyspace.scanRecords(&cursor.position) { record in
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
                    if let patternIndex,
                        unsafe !Glob.matches(arguments[patternIndex], record.key.bytes)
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
        out.insertScanHead(cursor: cursor.encoded, count: found, at: start)
    }

    // MARK: Emptying

    func flushDatabases() {
        if arguments.count > 2 { return out.writeError(RedisError.syntax) }
        if arguments.count == 2, !arguments[1].equalsOption("async"),
            !arguments[1].equalsOption("sync")
        {
            return out.writeError(RedisError.syntax)
        }
        if metadata.command == .flushdb {
            // The table may have become ordered while the command waited for its locks.
            if store.writesNeedMajority(in: context.table) { return refuseWrite(.needsMajority) }
            guard store.clearTable(context.table) else { return refuseWrite(.unwritable) }
        } else {
            store.recordFlush(of: nil)
            for database in 0..<Int64(RESPDatabases.count) {
                guard let table = store.tables.number(ofDatabase: database) else { continue }
                guard store.clearTable(table) else { return refuseWrite(.unwritable) }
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
    private static let positionShift: UInt64 = 38
    private static let shardBits: UInt64 = 8

    public var shard: Int
    var position: UInt64 = 0

    public static let end = ScanCursor(shard: 0)

    public init(shard: Int) { self.shard = shard }

    static func parseUnsigned(_ argument: RawSpan) -> UInt64? {
        guard argument.count > 0, argument.count <= 20 else { return nil }
        var number: UInt64 = 0
        for index in 0..<argument.count {
            let digit = argument[index] &- 0x30
            guard digit < 10 else { return nil }
            let (scaled, overflows) = number.multipliedReportingOverflow(by: 10)
            let (sum, isFull) = scaled.addingReportingOverflow(UInt64(digit))
            if overflows || isFull { return nil }
            number = sum
        }
        return number
    }

    public init?(_ argument: RawSpan) {
        guard let number = Self.parseUnsigned(argument) else { return nil }
        shard = Int(number & (1 << Self.shardBits - 1))
        position = (number >> Self.shardBits) << Self.positionShift
    }

    public var encoded: UInt64 {
        (position >> Self.positionShift) << Self.shardBits | UInt64(shard)
    }
}
