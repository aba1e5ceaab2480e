import Keyspace
import Safety
import Storage
import Wire

/// Consumer groups: XGROUP, and what the other commands need to find and change a group.
extension Call {
    /// A dump copies all groups of a stream in one turn.
    private static var groupsMax: Int { 10_000 }
    /// Journal space for a stream, its anchor, its directory and a group, and to undo them.
    private static var groupWritesMax: Int { 16 }

    // MARK: Finding and changing

    /// A side record of a stream. A reply that reveals it waits until it is on disk.
    private func sideRecord(named name: [UInt8], of log: Log) -> Members? {
        guard let record = unsafe store.keyspace.sideRecord(named: name, of: log) else {
            return nil
        }
        if store.commitPoint.waitsForDisk, unsafe record.stamp > store.commitPoint.syncedStamp {
            store.commitPoint.reveal(upTo: store.keyspace.position)
        }
        return unsafe Members(record.value)
    }

    /// The group that an argument names.
    func findGroup(at index: Int, of log: Log) -> ConsumerGroup? {
        let name = arguments[index]
        guard name.count <= ConsumerGroup.nameBytesMax else { return nil }
        return unsafe sideRecord(named: ConsumerGroup.sideRecordName(for: name), of: log).map {
            ConsumerGroup($0)
        }
    }

    func groupCount(of log: Log) -> Int {
        unsafe sideRecord(named: ConsumerGroup.directoryName, of: log)?.count ?? 0
    }

    /// The group that an argument names. nil: the error has been written.
    func requireGroup(at index: Int, of found: FoundStream, keyAt key: Int) -> (Log, ConsumerGroup)?
    {
        if case .refused = found { return nil }
        if case .log(let log) = found,
            let group = unsafe findGroup(at: index, of: log)
        {
            return unsafe (log, group)
        }
        let isManaging = metadata.command == .xgroup || metadata.command == .xinfo
        out.beginError(isManaging ? "NOGROUP No such consumer group '" : "NOGROUP No such key '")
        appendArgumentToError(at: isManaging ? index : key)
        let between: StaticString = isManaging ? "' for key name '" : "' or consumer group '"
        out.writeRaw(between)
        appendArgumentToError(at: isManaging ? key : index)
        out.writeRaw(byte: UInt8(ascii: "'"))
        if metadata.command == .xreadgroup { out.writeRaw(" in XREADGROUP with GROUP option") }
        out.endLine()
        return nil
    }

    func appendArgumentToError(at index: Int) {
        out.writePrintable(arguments[index].extracting(first: Key.bytesMax))
    }

    /// Whether an argument may name a group or a consumer. If not, the error has been written.
    func validateGroupOrConsumerName(at index: Int) -> Bool {
        if arguments[index].count <= ConsumerGroup.nameBytesMax { return true }
        out.writeError("ERR a group or consumer name must be at most 512 bytes")
        return false
    }

    /// Changes the group that an argument names. All views are stale afterwards. False: the write
    /// was refused, and the error has replaced the reply so far.
    func applyGroupEdits(_ edits: GroupEdits, groupAt index: Int, keyAt key: Int) -> Bool {
        // The client would not learn of the entries that it is given.
        if out.isFull {
            out.dropReply(from: replyStart)
            out.writeError(RedisError.outOfClientMemory)
            return false
        }
        if edits.bytes.isEmpty { return true }
        return changeSideRecord(
            ConsumerGroup.sideRecordName(for: arguments[index]), edits: edits, keyAt: key)
    }

    /// Without `edits`, the side record is deleted.
    private func changeSideRecord(_ side: [UInt8], edits: GroupEdits?, keyAt index: Int) -> Bool {
        let key = unsafe makeStoreKey(arguments[index])
        let reply = unsafe store.changeConsumerGroup(side, of: key, edits: edits)
        switch reply.status {
        case .created, .updated, .deleted: store.commitPoint.reveal(upTo: reply.position)
        case .found, .missing, .conditionFailed: break
        default:
            refuseWrite(reply.status)
            return false
        }
        return true
    }

    func emitGroupEvent(_ event: KeyEvent, keyAt index: Int) {
        unsafe store.notifyConsumerGroupEvent(event, for: unsafe makeStoreKey(arguments[index]))
    }

    // MARK: XGROUP

    func handleXGroupCommand() {
        if isOption(at: 1, "help") { return out.writeHelp(for: .xgroup) }
        let isCreation = isOption(at: 1, "create")
        guard let options = parseGroupOptions(isCreation: isCreation) else { return }
        let found = lookUpStreamForWrite(at: 2)
        if case .missing = found, !options.makesStream {
            return out.writeError(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically."
            )
        }
        let entriesRead = options.entriesRead
        if isCreation { return createGroup(in: found, entriesRead: entriesRead) }
        if isOption(at: 1, "destroy") { return destroyGroup(in: found) }
        guard let (log, group) = unsafe requireGroup(at: 3, of: found, keyAt: 2) else { return }
        var edits = GroupEdits()
        let event: KeyEvent
        if isOption(at: 1, "setid") {
            guard arguments.count <= 7 else { return refuseUnknownSubcommand() }
            guard let id = unsafe isOption(at: 4, "$") ? log.lastID : parseGroupStartID() else {
                return
            }
            unsafe edits.replace(group.position, with: .init(lastID: id, entriesRead: entriesRead))
            event = .xgroupSetID
            out.writeOK()
        } else if isOption(at: 1, "createconsumer") {
            guard validateGroupOrConsumerName(at: 4) else { return }
            let consumer = ConsumerGroup.Consumer(name: argumentBytes(at: 4), seenMs: store.wallMs)
            guard unsafe group.consumer(named: consumer.name) == nil else {
                return out.writeInteger(0)
            }
            edits.replace(nil, with: consumer)
            event = .xgroupCreateConsumer
            out.writeInteger(1)
        } else {
            guard let consumer = unsafe group.consumer(named: argumentBytes(at: 4)) else {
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
        guard applyGroupEdits(edits, groupAt: 3, keyAt: 2) else { return }
        emitGroupEvent(event, keyAt: 2)
        if event == .xgroupSetID {
            store.wakeBlockedClients(of: arguments[2], in: context.table)
        }
    }

    private func parseGroupStartID() -> LogID? {
        if isOption(at: 4, "-") { return .zero }
        return isOption(at: 4, "+") ? .max : parseStreamID(at: 4)
    }

    private func parseGroupOptions(isCreation: Bool) -> (makesStream: Bool, entriesRead: Int64?)? {
        var options: (makesStream: Bool, entriesRead: Int64?) = (false, nil)
        var index = 5
        while index < arguments.count {
            if isCreation, isOption(at: index, "mkstream") {
                options.makesStream = true
            } else if index + 1 < arguments.count, isOption(at: index, "entriesread") {
                index += 1
                guard let count = parseInteger(at: index) else { return nil }
                guard count >= -1 else {
                    return fail("ERR value for ENTRIESREAD must be positive or -1")
                }
                options.entriesRead = count < 0 ? nil : count
            } else {
                refuseUnknownSubcommand()
                return nil
            }
            index += 1
        }
        return options
    }

    func refuseUnknownSubcommand() {
        out.beginError("ERR unknown subcommand or wrong number of arguments for '")
        appendArgumentToError(at: 1)
        out.writeRaw("'. Try \(metadata.command.rawValue.uppercased()) HELP.")
        out.endLine()
    }

    private func createGroup(in found: FoundStream, entriesRead: Int64?) {
        var log: Log?
        if case .refused = found { return }
        if case .log(let present) = found { unsafe log = unsafe present }
        guard arguments.count <= 8 else { return refuseUnknownSubcommand() }
        guard let id = unsafe isOption(at: 4, "$") ? log?.lastID ?? .zero : parseStreamID(at: 4),
            validateGroupOrConsumerName(at: 3)
        else {
            return
        }
        let name = argumentBytes(at: 3)
        guard store.hasJournalCapacity(changes: Self.groupWritesMax) else {
            return refuseWrite(.unwritable)
        }
        if let log = unsafe log {
            guard unsafe findGroup(at: 3, of: log) == nil else {
                return out.writeError("BUSYGROUP Consumer Group name already exists")
            }
            guard unsafe groupCount(of: log) < Self.groupsMax else {
                return out.writeError("ERR a stream may have at most 10000 groups")
            }
        }
        var listed = GroupEdits()
        var edits = GroupEdits()
        listed.replace(member: nil, with: name)
        edits.replace(nil, with: ConsumerGroup.Position(lastID: id, entriesRead: entriesRead))
        if unsafe log?.hasParts != true {
            // The stream's anchor would outlast a refused group, so the quota checks them together.
            var write = makeLogWrite(keyAt: 2, creates: true)
            write.needsParts = true
            write.otherGrowth.ownersBytes =
                listed.storedBytes(inNewSideRecord: ConsumerGroup.directoryName)
                + edits.storedBytes(
                    inNewSideRecord: ConsumerGroup.sideRecordName(for: arguments[3]))
            guard unsafe checkLogWrite(store.writeLog(write)) else { return }
        }
        // Readers of the directory skip a name that has no record.
        guard changeSideRecord(ConsumerGroup.directoryName, edits: listed, keyAt: 2),
            applyGroupEdits(edits, groupAt: 3, keyAt: 2)
        else {
            // The memory or the quota is full. Deleting needs neither.
            if case .missing = found { _ = discardingReply().delete(arguments[2], event: nil) }
            return removeFromGroupDirectory(name)
        }
        emitGroupEvent(.xgroupCreate, keyAt: 2)
        out.writeOK()
    }

    /// Takes a name out of the directory. If that is refused, readers skip the name.
    private func removeFromGroupDirectory(_ name: [UInt8]) {
        var listed = GroupEdits()
        listed.replace(member: name, with: nil)
        _ = discardingReply().changeSideRecord(ConsumerGroup.directoryName, edits: listed, keyAt: 2)
    }

    private func destroyGroup(in found: FoundStream) {
        guard case .log(let log) = found else { return }
        let name = argumentBytes(at: 3)
        guard unsafe findGroup(at: 3, of: log) != nil else { return out.writeInteger(0) }
        guard changeSideRecord(ConsumerGroup.sideRecordName(for: name), edits: nil, keyAt: 2) else {
            return
        }
        removeFromGroupDirectory(name)
        emitGroupEvent(.xgroupDestroy, keyAt: 2)
        store.wakeBlockedClients(of: arguments[2], in: context.table)
        out.writeInteger(1)
    }
}
