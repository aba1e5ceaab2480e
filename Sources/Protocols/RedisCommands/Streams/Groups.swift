import Keyspace
import Safety
import Storage
import Wire

/// Consumer groups: XGROUP, and what the other commands need to find and change a group.
extension Call {
    /// A dump copies all groups of a stream in one turn.
    private static var groupsMax: Int { 10_000 }
    /// Room for a stream, its anchor, its directory and a group, and to undo them.
    private static var groupWritesMax: Int { 16 }

    // MARK: Finding and changing

    /// A side record of a stream. A reply that reveals it waits until it is on disk.
    private func side(_ name: [UInt8], of log: Log) -> Members? {
        guard let record = unsafe store.keyspace.sideRecord(named: name, of: log) else {
            return nil
        }
        if store.commitPoint.waitsForDisk, unsafe record.stamp > store.commitPoint.syncedStamp {
            store.revealedWrite = store.keyspace.position
        }
        return unsafe Members(record.value)
    }

    func group(_ name: [UInt8], of log: Log) -> ConsumerGroup? {
        guard name.count <= ConsumerGroup.nameBytesMax else { return nil }
        return unsafe side(ConsumerGroup.sideRecordName(for: name), of: log).map {
            ConsumerGroup($0)
        }
    }

    func groupCount(of log: Log) -> Int {
        unsafe side(ConsumerGroup.directoryName, of: log)?.count ?? 0
    }

    /// The group that a word names. nil: the error has been written.
    func group(at place: Int, of found: FoundStream, keyAt key: Int) -> (Log, ConsumerGroup)? {
        if case .refused = found { return nil }
        if case .log(let log) = found, let group = unsafe group(bytes(at: place), of: log) {
            return unsafe (log, group)
        }
        let isManaging = facts.command == .xgroup || facts.command == .xinfo
        out.beginError(isManaging ? "NOGROUP No such consumer group '" : "NOGROUP No such key '")
        addName(at: isManaging ? place : key)
        let between: StaticString = isManaging ? "' for key name '" : "' or consumer group '"
        out.writeRaw(between)
        addName(at: isManaging ? key : place)
        out.writeRaw(byte: UInt8(ascii: "'"))
        if facts.command == .xreadgroup { out.writeRaw(" in XREADGROUP with GROUP option") }
        out.endLine()
        return nil
    }

    func addName(at place: Int) {
        out.writePrintable(words[place].extracting(first: Key.bytesMax))
    }

    /// Whether a word may name a group or a consumer. If not, the error has been written.
    func isName(at place: Int) -> Bool {
        if words[place].count <= ConsumerGroup.nameBytesMax { return true }
        out.writeError("ERR a group or consumer name must be at most 512 bytes")
        return false
    }

    /// Changes the group that a word names. All views are stale afterwards. False: the write was
    /// refused, and the error has replaced the reply so far.
    func apply(_ edits: GroupEdits, groupAt place: Int, keyAt key: Int) -> Bool {
        // The client would not learn of the entries that it is given.
        if out.isFull {
            out.dropReply(from: replyStart)
            out.writeError(RedisError.outOfRoom)
            return false
        }
        if edits.bytes.isEmpty { return true }
        return change(ConsumerGroup.sideRecordName(for: bytes(at: place)), edits, keyAt: key)
    }

    /// Without `edits`, the side record is deleted.
    private func change(_ side: [UInt8], _ edits: GroupEdits?, keyAt place: Int) -> Bool {
        let key = unsafe storeKey(words[place])
        let reply = unsafe store.changeConsumerGroup(side, of: key, edits: edits)
        switch reply.status {
        case .created, .updated, .deleted: store.revealedWrite = reply.position
        case .found, .missing, .conditionFailed: break
        default:
            refuse(reply.status)
            return false
        }
        return true
    }

    func note(_ event: KeyEvent, keyAt place: Int) {
        unsafe store.notifyConsumerGroupEvent(event, for: unsafe storeKey(words[place]))
    }

    // MARK: XGROUP

    func manageGroups() {
        if isWord(1, "help") { return out.help(.xgroup) }
        let isCreation = isWord(1, "create")
        guard let options = groupOptions(isCreation: isCreation) else { return }
        let found = lookStreamToChange(at: 2)
        if case .missing = found, !options.makesStream {
            return out.writeError(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically."
            )
        }
        // A greater count would make the group's lag negative.
        var added: Int64 = 0
        if case .log(let log) = found { added = unsafe Int64(clamping: log.addedCount) }
        let entriesRead = options.entriesRead.map { min($0, added) }
        if isCreation { return createGroup(in: found, entriesRead: entriesRead) }
        if isWord(1, "destroy") { return destroyGroup(in: found) }
        guard let (log, group) = unsafe group(at: 3, of: found, keyAt: 2) else { return }
        var edits = GroupEdits()
        let event: KeyEvent
        if isWord(1, "setid") {
            guard words.count <= 7 else { return refuseSubcommand() }
            guard let id = unsafe isWord(4, "$") ? log.lastID : groupStart() else { return }
            unsafe edits.replace(group.position, with: .init(lastID: id, entriesRead: entriesRead))
            event = .xgroupSetID
            out.writeOK()
        } else if isWord(1, "createconsumer") {
            guard isName(at: 4) else { return }
            guard unsafe group.consumer(named: bytes(at: 4)) == nil else {
                return out.writeInteger(0)
            }
            let consumer = ConsumerGroup.Consumer(name: bytes(at: 4), seenMs: store.wallMs)
            edits.replace(nil, with: consumer)
            event = .xgroupCreateConsumer
            out.writeInteger(1)
        } else {
            guard let consumer = unsafe group.consumer(named: bytes(at: 4)) else {
                return out.writeInteger(0)
            }
            let ranks = unsafe group.pendingRanks(of: consumer.name)
            edits.replace(consumer, with: nil)
            unsafe group.forEachPending(ranks) {
                edits.replace($0, with: nil)
                return true
            }
            event = .xgroupDeleteConsumer
            out.writeInteger(ranks.count)
        }
        guard apply(edits, groupAt: 3, keyAt: 2) else { return }
        note(event, keyAt: 2)
        if event == .xgroupSetID {
            store.wakeBlockedClients(of: words[2], in: context.table)
        }
    }

    private func groupStart() -> LogID? {
        if isWord(4, "-") { return .zero }
        return isWord(4, "+") ? .max : id(at: 4)
    }

    private func groupOptions(isCreation: Bool) -> (makesStream: Bool, entriesRead: Int64?)? {
        var options: (makesStream: Bool, entriesRead: Int64?) = (false, nil)
        var place = 5
        while place < words.count {
            if isCreation, isWord(place, "mkstream") {
                options.makesStream = true
            } else if place + 1 < words.count, isWord(place, "entriesread") {
                place += 1
                guard let count = integer(at: place) else { return nil }
                guard count >= -1 else {
                    return failed("ERR value for ENTRIESREAD must be positive or -1")
                }
                options.entriesRead = count < 0 ? nil : count
            } else {
                refuseSubcommand()
                return nil
            }
            place += 1
        }
        return options
    }

    func refuseSubcommand() {
        out.beginError("ERR unknown subcommand or wrong number of arguments for '")
        addName(at: 1)
        out.writeRaw("'. Try \(facts.command.rawValue.uppercased()) HELP.")
        out.endLine()
    }

    private func createGroup(in found: FoundStream, entriesRead: Int64?) {
        var log: Log?
        if case .refused = found { return }
        if case .log(let present) = found { unsafe log = unsafe present }
        guard words.count <= 8 else { return refuseSubcommand() }
        guard let id = unsafe isWord(4, "$") ? log?.lastID ?? .zero : id(at: 4), isName(at: 3)
        else {
            return
        }
        let name = bytes(at: 3)
        guard store.hasJournalCapacity(changes: Self.groupWritesMax) else {
            return refuse(.unwritable)
        }
        if let log = unsafe log {
            guard unsafe group(name, of: log) == nil else {
                return out.writeError("BUSYGROUP Consumer Group name already exists")
            }
            guard unsafe groupCount(of: log) < Self.groupsMax else {
                return out.writeError("ERR a stream may have at most 10000 groups")
            }
        } else if unsafe !isDone(store.writeLog(logWrite(at: 2, creates: true))) {
            return
        }
        var listed = GroupEdits()
        var edits = GroupEdits()
        listed.replace(member: nil, with: name)
        edits.replace(nil, with: ConsumerGroup.Position(lastID: id, entriesRead: entriesRead))
        // Readers of the directory pass over a name that has no record.
        guard change(ConsumerGroup.directoryName, listed, keyAt: 2),
            apply(edits, groupAt: 3, keyAt: 2)
        else {
            // The memory or the quota is full. Deleting needs neither.
            if unsafe log == nil { _ = silenced().delete(words[2], event: nil) }
            return unlist(name)
        }
        note(.xgroupCreate, keyAt: 2)
        out.writeOK()
    }

    /// Takes a name out of the directory. If that is refused, readers pass over the name.
    private func unlist(_ name: [UInt8]) {
        var listed = GroupEdits()
        listed.replace(member: name, with: nil)
        _ = silenced().change(ConsumerGroup.directoryName, listed, keyAt: 2)
    }

    private func destroyGroup(in found: FoundStream) {
        guard case .log(let log) = found else { return }
        let name = bytes(at: 3)
        guard unsafe group(name, of: log) != nil else { return out.writeInteger(0) }
        guard change(ConsumerGroup.sideRecordName(for: name), nil, keyAt: 2) else { return }
        unlist(name)
        note(.xgroupDestroy, keyAt: 2)
        store.wakeBlockedClients(of: words[2], in: context.table)
        out.writeInteger(1)
    }
}
