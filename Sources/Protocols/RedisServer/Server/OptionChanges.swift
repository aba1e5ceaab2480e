import Keyspace
import Options
import Safety
import ShardRuntime
import Storage
import Wire

/// CONFIG SET for cluster-wide options. They are guards, like the rules of a table.
enum OptionChanges {
    /// The option change that a CONFIG SET asks for; nil unless the command sets exactly one shared
    /// option to a valid value.
    @inline(never)
    static func parseOptionChange(_ arguments: RESPArguments, on shard: inout Shard) -> (
        option: SharedOption, value: String
    )? {
        guard arguments.count == 4, arguments[1].equalsOption("set"), !shard[.redis].isReplyMuted,
            !shard.isLoading
        else { return nil }
        let name = String(decoding: arguments[2]).lowercased()
        guard let option = SharedOption(rawValue: name) else { return nil }
        let value = String(decoding: arguments[3]).lowercased()
        if wouldEvictStrong(option, value, on: shard) { return nil }
        return option.encodeValue(value).map { (option, option.decodeValue($0)) }
    }

    private static func wouldEvictStrong(
        _ option: SharedOption, _ value: String, on shard: borrowing Shard
    ) -> Bool {
        shard.store.limits.isStrongByDefault && option == .eviction && value.lowercased() == "lru"
    }

    /// Why a CONFIG SET that did not reach `changeOption` cannot set this value.
    static func optionRefusal(_ option: SharedOption, _ value: String, on shard: borrowing Shard)
        -> String
    {
        if option == .consistency {
            return "it is fixed at the first start; PUT /TABLE makes one empty table strong"
        }
        if wouldEvictStrong(option, value, on: shard) {
            return "strong tables are never evicted, and --consistency strong is in force"
        }
        guard option.canChange else {
            return "it is read at startup: restart each node once with all --token-* flags"
        }
        guard option.encodeValue(value.lowercased()) != nil else {
            return "argument(s) must be \(option.expects)"
        }
        return shard.isLoading
            ? "the node is loading: try again"
            : "set it with a command of its own, outside MULTI and SUBSCRIBE"
    }

    /// Starts a change of a cluster-wide option. False: the command must be tried again.
    @inline(never)
    static func changeOption(
        for connection: Connection, as caller: Caller, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open,
            let (option, value) = parseOptionChange(arguments, on: &shard)
        else {
            return true
        }
        if !shard[.redis].mustSend, shard.pauseIfEarlierRepliesPending(connection) { return false }
        guard let slot = shard.replySlots.reserve(for: .clusterRequest) else {
            _ = StrongCommands.refuseCommand(TransactionJournal.busyError, on: &shard)
            return true
        }
        InfoCommand.countCommand(metadata, on: &shard)
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let name = RecordName(table: ReservedTable.settings, key: option.storedName)
        shard.changeGuard(name, by: shard.author(of: caller), usesReserve: true) { _, _ in
            (.put(StoredSetting.encode(value)), ())
        } then: { shard, result in
            Blocking.sendReply(ticket: ticket, reply(for: result), on: &shard)
        }
        return true
    }

    /// Only a refusal promises that nothing has changed.
    private static func reply(for result: Result<Void, GuardFailure>) -> String {
        switch result {
        case .success: "+OK\r\n"
        case .failure(.noMajority): "-CLUSTERDOWN \(Shard.noMajority)\r\n"
        case .failure(.unconfirmed): "-UNCONFIRMED \(Shard.unconfirmed)\r\n"
        case .failure(.diskFailed): TransactionJournal.diskFailedReply
        case .failure(.refused):
            "-ERR The node could not store the option: see /ready, and try again\r\n"
        }
    }
}
