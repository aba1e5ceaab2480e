import Options
import Replication
import Safety
import Storage
import Wire

/// CONFIG SET for cluster-wide options. Like a change of a table's rule, it needs a majority. The
/// reply waits for the disk and for all live members.
extension Shard {
    /// The option change that a CONFIG SET asks for; nil unless the command sets exactly one shared
    /// option to a valid value.
    @inline(never)
    mutating func optionChange(_ words: RESPWords) -> (option: SharedOption, value: String)? {
        guard words.count == 4, words[1].isOption("set"), !resp.mutes,
            !isLoading
        else { return nil }
        let name = String(decoding: words[2]).lowercased()
        guard let option = SharedOption(rawValue: name) else { return nil }
        let value = String(decoding: words[3]).lowercased()
        if wouldEvictStrong(option, value) { return nil }
        return option.code(of: value).map { (option, option.value(ofCode: $0)) }
    }

    private func wouldEvictStrong(_ option: SharedOption, _ value: String) -> Bool {
        store.limits.isStrongByDefault && option == .eviction && value.lowercased() == "lru"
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
            return "it is read at startup: restart each node once with all --token-* flags"
        }
        guard option.code(of: value.lowercased()) != nil else {
            return "argument(s) must be \(option.expects)"
        }
        return isLoading
            ? "the node is loading: try again"
            : "set it with a command of its own, outside MULTI and SUBSCRIBE"
    }

    /// Starts a change of a cluster-wide option. False: the command must be tried again.
    @inline(never)
    mutating func changeOption(_ connection: Connection, _ facts: CommandFacts, _ words: RESPWords)
        -> Bool
    {
        flushReplies(connection)
        guard connection.state == .open, let (option, value) = optionChange(words) else {
            return true
        }
        if !resp.mustSend, pauseForEarlier(connection) { return false }
        guard let slot = replySlots.reserve(for: .clusterRequest) else {
            _ = refuseCommand(Self.busy)
            return true
        }
        countCommand(facts)
        let ticket = awaitAnswer(connection, [], in: slot, pauses: true)
        withMajority { shard, hasMajority in
            if hasMajority { return shard.storeOption(option, value, ticket: ticket) }
            shard.answerWaiting(ticket, "-CLUSTERDOWN \(Self.noMajority)\r\n")
        }
        return true
    }

    /// Stores an option, applies it, and replies to the client.
    private mutating func storeOption(_ option: SharedOption, _ value: String, ticket: UInt64) {
        pinLease()
        let text = StoredSetting.value(value)
        store(option.storedName, text, in: ReservedTable.settings) { shard, answer in
            shard.unpinLease()
            guard answer?.status == .created, let stamp = answer?.tag?.stamp else {
                return shard.answerWaiting(
                    ticket,
                    "-ERR The node could not store the option: see /ready, and try again\r\n")
            }
            shard.enforce(option, value, at: stamp)
            shard.afterReceipts { shard, receipts in
                shard.answerWaiting(
                    ticket, receipts.isMajority ? "+OK\r\n" : "-UNCONFIRMED \(Self.unconfirmed)\r\n"
                )
            }
        }
    }
}
