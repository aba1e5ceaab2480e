import Keyspace
import Options
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// A CONFIG SET of a cluster-wide option. Those are guards, like the rules of a table.
struct OptionChange {
    private let option: SharedOption
    private let value: String

    /// nil unless the command sets exactly one shared option to a valid value.
    init?(_ arguments: RESPArguments, limits: StoreLimits) {
        guard arguments.count == 4, arguments[1].equalsOption("set"),
            let option = SharedOption(rawValue: String(decoding: arguments[2]).lowercased())
        else { return nil }
        let text = String(decoding: arguments[3]).lowercased()
        guard !Self.wouldEvictStrong(option, text, limits), let encoded = option.encodeValue(text)
        else { return nil }
        self.option = option
        value = option.decodeValue(encoded)
    }

    private static func wouldEvictStrong(
        _ option: SharedOption, _ value: String, _ limits: StoreLimits
    ) -> Bool {
        limits.isStrongByDefault && option == .eviction && value.lowercased() == "lru"
    }

    /// Why a CONFIG SET that did not reach `begin` cannot set this value.
    static func refusal(
        _ option: SharedOption, _ value: String, limits: StoreLimits, isLoading: Bool
    )
        -> String
    {
        if option == .consistency {
            return "it is fixed at the first start; PUT /TABLE makes one empty table strong"
        }
        if wouldEvictStrong(option, value, limits) {
            return "strong tables are never evicted, and --consistency strong is in force"
        }
        guard option.canChange else {
            return "it is read at startup: restart each node once with all --token-* flags"
        }
        guard option.encodeValue(value.lowercased()) != nil else {
            return "argument(s) must be \(option.expects)"
        }
        return isLoading
            ? "the node is loading: try again"
            : "set it with a command of its own, outside MULTI and SUBSCRIBE"
    }

    /// False: the command must be tried again.
    @inline(never)
    func begin(
        for connection: Connection, as caller: Caller, metadata: CommandMetadata, mustSend: Bool,
        on shard: inout Shard
    ) -> Bool {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return true }
        if !mustSend, shard.pauseIfEarlierRepliesPending(connection) { return false }
        guard let slot = shard.replySlots.reserve(for: .clusterRequest) else {
            shard[.redis].out.writeError(RedisError.busy)
            return true
        }
        shard.metrics.countCommand(metadata)
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let name = RecordName(table: ReservedTable.settings, key: option.storedName)
        shard.changeGuard(name, by: caller, usesReserve: true) { _, _ in
            (.put(StoredSetting.encode(value)), ())
        } then: { shard, result in
            Blocking.sendReply(ticket: ticket, Self.reply(for: result), on: &shard)
        }
        return true
    }

    /// Only a refusal promises that nothing has changed.
    private static func reply(for result: Result<Void, GuardFailure>) -> String {
        switch result {
        case .success: "+OK\r\n"
        case .failure(.noMajority): "-CLUSTERDOWN \(Shard.noMajority)\r\n"
        case .failure(.unconfirmed): "-UNCONFIRMED \(Shard.unconfirmed)\r\n"
        case .failure(.diskFailed): RedisError.diskFailedReply
        case .failure(.refused):
            "-ERR The node could not store the option: see /ready, and try again\r\n"
        }
    }
}
