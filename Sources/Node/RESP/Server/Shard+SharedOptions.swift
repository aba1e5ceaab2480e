import Keyspace
import Machine
import Options
import RedisCommands
import Replication
import Storage
import Wire

/// A new value for an option. It is plain data, because it waits among the pending replies.
struct OptionChange {
    let option: SharedOption
    let code: UInt32

    var value: String { option.value(ofCode: code) }
}

/// CONFIG SET for cluster-wide options. Like a change of a table's rule, it needs a majority. The
/// reply waits for the disk and for all live members.
extension Shard {
    static var oldMembers: StaticString {
        "not every member is known to run this version: update and start each one first"
    }

    /// The option change that a CONFIG SET asks for; nil unless the command sets exactly one shared
    /// option to a valid value.
    @inline(never)
    mutating func optionChange(_ words: RESPWords) -> OptionChange? {
        guard words.count == 4, unsafe words[1].isOption("set"), unsafe !resp.pointee.mutes,
            !isLoading
        else { return nil }
        let name = unsafe String(decoding: words[2], as: UTF8.self).lowercased()
        guard let option = SharedOption(rawValue: name) else { return nil }
        let value = unsafe String(decoding: words[3], as: UTF8.self).lowercased()
        if wouldEvictStrong(option, value) || awaitsUpdates(option, value) { return nil }
        return option.code(of: value).map { OptionChange(option: option, code: $0) }
    }

    private func wouldEvictStrong(_ option: SharedOption, _ value: String) -> Bool {
        store.limits.isStrongByDefault && option == .eviction && value.lowercased() == "lru"
    }

    /// A member of an earlier version would not store the option.
    private func awaitsUpdates(_ option: SharedOption, _ value: String) -> Bool {
        let isNew = [.replicas, .healAfter, .respCluster].contains(option)
        return unsafe isNew && value != state.pointee.options.current[option]
            && mayHaveOldMembers
    }

    /// Why a CONFIG SET that did not reach `changeOption` cannot set this value.
    func optionRefusal(_ option: SharedOption, _ value: String) -> String {
        if option == .consistency {
            return "it is fixed at the first start; PUT /TABLE makes one empty table strong"
        }
        if wouldEvictStrong(option, value) {
            return "strong tables are never evicted, and --consistency strong is in force"
        }
        guard option.canChange else {
            return "a node reads it at its start: restart each node once with all --token-* flags"
        }
        guard option.code(of: value.lowercased()) != nil else {
            return "argument(s) must be \(option.expects)"
        }
        if awaitsUpdates(option, value) { return "\(Self.oldMembers)" }
        return isLoading
            ? "the node is loading: try again"
            : "set it with a command of its own, outside MULTI and SUBSCRIBE"
    }

    /// Starts a change of a cluster-wide option. False: the command must be tried again.
    @inline(never)
    mutating func changeOption(_ line: Line, _ facts: CommandFacts, _ words: RESPWords) -> Bool {
        flushReplies(line)
        guard line.state == .open, let change = optionChange(words) else { return true }
        if line.pendingCount > 0, unsafe !resp.pointee.mustSend { return false }
        guard mail.pending.hasFreeForRequest, mayWaitForCluster else {
            _ = refuseCommand(Self.busy)
            return true
        }
        countCommand(facts)
        let ticket = awaitAnswer(line, [])
        line.flags.insert(.servesManyKeys)
        withMajority { shard, hasMajority in
            if hasMajority { return shard.storeOption(change, ticket: ticket) }
            shard.answerWaiting(ticket, "-CLUSTERDOWN \(Self.noMajority)\r\n")
        }
        return true
    }

    private mutating func storeOption(_ change: OptionChange, ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        unsafe mail.pending.places[Int(place)].recipient = .option(change)
        holdHome()
        if !storeSetting(change.option.storedName, change.value, ticket: ticket) {
            optionStored(ticket, change, at: nil)
        }
    }

    /// Applies a stored option and replies to the client. `stamp` is the stored record's; nil: the
    /// write has failed.
    @inline(never)
    mutating func optionStored(_ ticket: UInt64, _ change: OptionChange, at stamp: Stamp?) {
        releaseHome()
        guard let stamp else {
            return answerWaiting(
                ticket, "-ERR The node could not store the option: see /ready, and try again\r\n")
        }
        enforce(change.option, change.value, at: stamp)
        afterReceipts { shard, receipts in
            shard.answerWaiting(
                ticket, receipts.isMajority ? "+OK\r\n" : "-UNCONFIRMED \(Self.unconfirmed)\r\n")
        }
    }

    /// Applies a stored option on all shards of this node.
    mutating func enforce(_ option: SharedOption, _ value: String, at stamp: Stamp) {
        unsafe state.pointee.options.set(option, to: value, at: stamp, store.registry)
        store.registry.update(&store.tables)
        unsafe store.noteStrongTables(evicts: state.pointee.options.evicts)
        unsafe state.pointee.wakeAll()
        log.info("option", ("name", option.rawValue), ("value", value))
    }
}
