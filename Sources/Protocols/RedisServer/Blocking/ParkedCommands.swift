import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The wait of a blocking command whose keys are on several shards. It lasts through all the
/// transactions that try the command.
struct CrossShardWait {
    /// The deadline; 0: none. nil: the command has not found its keys empty yet.
    fileprivate private(set) var untilMs: UInt64?
    /// The shards in whose queues the client is.
    private(set) var shards: [Int] = []
    /// The client memory for the command, and for its entries in the queues of all shards.
    private var held: HeldBytes?

    /// This attempt has asked for wake-ups, so the client keeps waiting when its transaction ends.
    var isAnnounced: Bool { held != nil }

    /// The wait as a new attempt finds it.
    fileprivate var retried: Self {
        var wait = self
        wait.held = nil
        return wait
    }

    /// Called when all keys are empty. Asks their shards for a wake-up while the keys are still
    /// locked, so that no element is missed.
    mutating func begin(
        _ command: QueuedCommand, keys: [Int], ticket: UInt64, on shard: inout Shard
    )
        -> CommandParts.Step
    {
        let nowMs = shard.turn.nowMs
        if untilMs == nil {
            let ms = Self.timeoutMs(of: command)
            untilMs = ms == 0 ? 0 : nowMs + ms
        }
        if let untilMs, untilMs != 0, untilMs <= nowMs {
            return .reply(RESPText.nullArray(version: command.context.version))
        }
        held = shard.replyMemory.reserveForWait(of: command.arguments, by: command.context.caller)
        guard isAnnounced else { return .reply(RESPText.outOfClientMemory) }
        let groups = command.groupByShard(keys, in: &shard.store)
        shards = groups.map(\.shard)
        let name = command.metadata.consumerGroup(in: command.arguments) ?? Array("wait".utf8)
        let head = [name, Array("\(shard.shardIndex)".utf8), Array("\(ticket)".utf8)]
        return .send(
            groups.map { command.part(on: $0.shard, step: .wait, head: head, indices: $0.keys) })
    }

    /// The timeout of a command whose arguments were checked.
    private static func timeoutMs(of command: QueuedCommand) -> UInt64 {
        let arguments = command.arguments
        if command.metadata.readsStreams {
            return UInt64(
                RESPNumber.parseInteger(arguments[StreamReadIndices(arguments).timeout]) ?? 0)
        }
        let timeout = arguments[command.metadata.countAt > 0 ? 1 : arguments.count - 1]
        return UInt64(((RESPNumber.parseDouble(timeout) ?? 0) * 1000).rounded(.up))
    }
}

/// A blocked command with keys on several shards. The client's shard keeps it, and retries it when
/// one of those shards sends a wake-up.
struct ParkedCommand {
    /// Replaces the shard number in a `WaitingClient` that only tracks this command's timeout.
    static var timeoutOnlyCaller: Int { -1 }

    let ticket: UInt64
    let queue: CommandQueue
    let wait: CrossShardWait

    var context: RESPContext { queue.entries[0].context }

    func park(on shard: inout Shard) {
        shard[.redis].shared.countBlockedClients(1)
        shard[.redis].parked.add(self)
        guard let untilMs = wait.untilMs, untilMs > 0 else { return }
        let timeout = WaitingClient(
            caller: Self.timeoutOnlyCaller, ticket: ticket, keys: [], kind: .list, untilMs: untilMs)
        timeout.beginWaiting(on: &shard)
    }

    /// False: the command is parked no longer.
    private func unpark(in state: inout RESPState) -> Bool {
        guard state.parked.remove(ticket) else { return false }
        state.shared.countBlockedClients(-1)
        state.waiting.remove(caller: Self.timeoutOnlyCaller, ticket: ticket)
        return true
    }

    /// Runs the command again, as a transaction.
    func retry(on shard: inout Shard) {
        if queue.writes {
            let leases = ClusterCommands.neededLeases(for: queue, in: &shard.store)
            switch shard.requestLeases(leases, isBlindWrite: false) {
            case (.granted, _): break
            case (.waits, let group):
                return shard.whenWriteLeader(of: group) { [ticket] shard, _ in
                    let command = shard[.redis].parked[ticket]
                    command?.retry(on: &shard)
                }
            case (.refused, _):
                return shard.peers.leaseWaiters.didRefuseBlockedClient(ticket: ticket)
            }
        }
        guard let reservedBytes = queue.writes ? shard.store.reserveEndRecord() : 0 else {
            let error =
                "-MISCONF The node cannot write to its disk, so it refuses writes; see /ready\r\n"
            end(error: error, on: &shard)
            return
        }
        _ = unpark(in: &shard[.redis])
        let transaction = RESPTransaction(
            .single, id: shard.store.transactions.nextID(), of: context.caller, queue: queue,
            wait: wait.retried, ticket: ticket, isMuted: false, reservedBytes: reservedBytes,
            heldReplies: shard.makeMemoryReservation(for: context.caller))
        transaction.start(on: &shard)
    }

    /// Answers with `error`, or else as a timeout does. False: the command waits no longer.
    @discardableResult
    func end(error: String? = nil, on shard: inout Shard) -> Bool {
        guard unpark(in: &shard[.redis]) else { return false }
        WaitNotice.leave(ticket).send(toEach: wait.shards, on: &shard)
        let timeoutReply = context.version == 3 ? "_\r\n" : "*-1\r\n"
        Blocking.sendReply(ticket: ticket, error ?? timeoutReply, on: &shard)
        return true
    }
}

/// The parked commands of one shard's clients, by the ticket of their reply.
struct ParkedCommands {
    private var commands: [UInt64: ParkedCommand] = [:]
    /// The tickets of those to retry in the next turn.
    private var woken: [UInt64] = []

    var all: some Collection<ParkedCommand> { commands.values }
    var hasWoken: Bool { !woken.isEmpty }

    subscript(ticket: UInt64) -> ParkedCommand? { commands[ticket] }

    fileprivate mutating func add(_ command: ParkedCommand) { commands[command.ticket] = command }

    fileprivate mutating func remove(_ ticket: UInt64) -> Bool {
        commands.removeValue(forKey: ticket) != nil
    }

    mutating func wake(_ tickets: [UInt64]) { woken += tickets }

    mutating func takeWoken() -> [UInt64] { exchange(&woken, with: []) }
}

/// A notice between a client's shard and the shard of one of its keys. No reply is expected.
struct WaitNotice {
    private let step: PartStep
    private let ticket: UInt64
    private let error: String?

    /// A key has an element.
    static func wake(_ ticket: UInt64) -> Self { Self(step: .wake, ticket: ticket, error: nil) }

    /// The client waits no longer.
    static func leave(_ ticket: UInt64, error: String? = nil) -> Self {
        Self(step: .leave, ticket: ticket, error: error)
    }

    func send(toEach targets: [Int], on shard: inout Shard) {
        for target in targets { send(to: target, from: shard.shardIndex, on: &shard) }
    }

    func send(to target: Int, from sender: Int, on shard: inout Shard) {
        let metadata = shard[.redis].lookup.metadata(of: .unwatch)
        var context = RESPContext(table: 0)
        context.step = step
        let arguments = ["wait", "\(sender)", "\(ticket)", error].compactMap { $0 }
        PackedCommand(arguments.map { Array($0.utf8) }).withArguments {
            CommandMail.postCommand(
                metadata, $0, context: context, to: target, ticket: 0, on: &shard)
        }
    }
}
