import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The progress of a command that several shards execute together, step by step. It decides each
/// shard's part in the next step, and combines the replies. The transaction sends the parts.
struct CommandParts {
    enum Step {
        /// `saving` is a reply that a later step needs.
        case send([PartRequest], saving: [UInt8]? = nil)
        /// The command is complete.
        case reply([UInt8])
        /// All these keys are empty. The client waits for them, or gets `emptyReply` if it may not.
        /// `retried` replaces the command's arguments.
        case block(keys: [Int], emptyReply: [UInt8], retried: [[UInt8]]? = nil)
        case askForClients(ClientFilter)
    }

    /// The reply to `SCAN 0` stops adding shards once it has this many keys.
    private static var joinedKeysMax: Int { 1024 }

    /// How many steps were sent.
    private(set) var step = 0
    /// Each part of the last step: its shard, and the positions of the arguments that it contained.
    private(set) var sent: [(shard: Int, indices: [Int])] = []
    private(set) var replies: [[UInt8]] = []
    private(set) var savedReply: [UInt8] = []
    /// The last step has asked for wake-ups, which ends the command.
    private var hasBlocked = false
    private var streams = CrossShardStreamRead()

    var firstError: [UInt8]? { replies.first { RESPText.kind(of: $0) == .error } }
    private var firstNonStatusReply: [UInt8]? { replies.first { RESPText.kind(of: $0) != .simple } }

    mutating func begin(_ requests: [PartRequest], saving saved: [UInt8]?) {
        expectReplies(count: requests.count)
        sent = requests.map { ($0.shard, $0.indices) }
        hasBlocked = requests.first?.context.step == .wait
        if let saved { savedReply = saved }
    }

    mutating func expectReplies(count: Int) {
        step += 1
        replies = Array(repeating: [], count: count)
    }

    mutating func store(_ reply: [UInt8], at index: Int) { replies[index] = reply }

    /// Called when all replies to the last step have arrived. `mayBlock` is for reads of streams.
    mutating func nextStep(of command: QueuedCommand, mayBlock: Bool, on shard: inout Shard) -> Step
    {
        if hasBlocked { return .reply(replies[0]) }
        let name = command.metadata.command
        if name == .mset || name == .msetnx, command.arguments.count % 2 == 0 {
            let error = "ERR wrong number of arguments for '\(name.rawValue)' command"
            return .reply(RESPText.error(error))
        }
        switch command.metadata.acrossShards {
        case .split: return nextStep(ofSplit: command, in: &shard.store)
        case .everyShard:
            return step == 0 ? askAll(command, shards: shard.shardCount) : .reply(merge(command))
        case .lend: return nextStep(ofLending: command, in: &shard.store)
        case .move:
            return parse(command, on: &shard, with: { $0.parseCopyOptions() }) {
                nextStep(ofCopy: command, $0, in: &$1)
            }
        case .moveElement:
            return parse(command, on: &shard, with: { $0.parseListMove() }) {
                nextStep(ofListMove: command, fromFront: $0.0, toFront: $0.1, in: &$1)
            }
        case .tryEachKey: return nextStep(ofPop: command, in: &shard.store)
        case .custom, .none: break
        }
        switch name {
        case .scan:
            // `SCAN 0` asks all shards, because programs expect all keys of a small database at once.
            return step == 0 ? askAll(command, shards: shard.shardCount) : .reply(joinScans())
        case .info where step == 0:
            return .send(
                (0..<shard.shardCount).map { command.part(on: $0, step: .databases, indices: [0]) })
        case .info:
            let databases = DatabaseMetrics.sum(replies.map { RESPText.parseBulk($0) ?? [] })
            let reply = RESPText.written(version: command.context.version) {
                InfoCommand.writeInfo(
                    command.arguments, databases: databases, selected: command.context.table,
                    into: &$0, on: &shard)
            }
            return .reply(reply)
        case .client: return nextStep(ofClientCommand: command)
        case .randomkey: return nextStep(ofRandomKey: command, shards: shard.shardCount)
        case .xread, .xreadgroup:
            let reply = replies.first
            return streams.nextStep(
                of: command, after: reply, step: step, mayBlock: mayBlock, in: &shard.store)
        case .smove: return nextStep(ofSetMove: command, in: &shard.store)
        case .sort, .sortRO: return nextStep(ofSort: command, in: &shard.store)
        default: return .reply(RESPText.error("ERR the keys are on different shards"))
        }
    }

    /// The step that follows from a command's options, or else the error in them.
    private func parse<Options>(
        _ command: QueuedCommand, on shard: inout Shard, with read: (Call) -> Options?,
        then nextStep: (Options, inout Store) -> Step
    ) -> Step {
        var options: Options?
        let refusal = RESPText.written(version: command.context.version) { out in
            options = Execution.withCall(
                command.metadata, command.arguments, context: command.context, into: &out,
                on: &shard, read)
        }
        guard let options else { return .reply(refusal) }
        return nextStep(options, &shard.store)
    }

    // MARK: One part for each shard

    private func askAll(_ command: QueuedCommand, shards: Int) -> Step {
        let indices = Array(0..<command.arguments.count)
        return .send((0..<shards).map { command.part(on: $0, indices: indices) })
    }

    /// Nothing is written or deleted unless all writes are permitted and have space in the journals.
    private func nextStep(ofSplit command: QueuedCommand, in store: inout Store) -> Step {
        let onlyChecks = command.context.step == .allow
        let checksFirst = !onlyChecks && command.metadata.flags.contains(.write)
        if step == 0 {
            let keyStep = Int(command.metadata.keyStep)
            let requests = command.groupByShard(command.keys, in: &store).map { shard, keys in
                let indices = [0] + keys.flatMap { $0..<$0 + keyStep }
                return command.part(on: shard, step: checksFirst ? .check : nil, indices: indices)
            }
            return .send(requests)
        }
        if step == 1, checksFirst {
            if let refusal = firstNonStatusReply { return .reply(refusal) }
            return .send(sent.map { command.part(on: $0.shard, indices: $0.indices) })
        }
        return .reply(onlyChecks ? firstNonStatusReply ?? RESPText.ok : merge(command))
    }

    private func merge(_ command: QueuedCommand) -> [UInt8] {
        if let firstError { return firstError }
        switch command.metadata.command {
        case .mget:
            var values = Array(repeating: [UInt8](), count: command.arguments.count)
            for (part, reply) in zip(sent, replies) {
                for (index, value) in zip(part.indices.dropFirst(), RESPText.splitElements(reply)) {
                    values[index] = value
                }
            }
            return RESPText.arrayHead(count: command.arguments.count - 1) + values.joined()
        case .debug where command.arguments[1].equalsOption("digest"):
            let digests = replies.map { String(decoding: RESPText.parseLine($0), as: UTF8.self) }
            return RESPText.simpleString(ValueDigest(sumOf: digests)?.text ?? "")
        case .mset, .flushdb, .flushall, .debug: return RESPText.ok
        case .msetnx: return RESPText.integer(1)
        case .keys:
            let lists = replies.map { RESPText.splitElements($0) }
            let count = lists.reduce(0) { $0 + $1.count }
            return RESPText.arrayHead(count: count) + lists.joined().joined()
        case .pubsub: return PubSub.mergePubSubReplies(replies, command.arguments)
        default: return RESPText.sum(of: replies)
        }
    }

    private func joinScans() -> [UInt8] {
        if let firstError { return firstError }
        var cursor: [UInt8] = []
        var keys: [[UInt8]] = []
        for (shard, reply) in replies.enumerated() {
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.splitElements(reply)
            cursor = elements.first ?? []
            keys += elements.dropFirst(2)
            let next = RESPText.parseBulkNumber(cursor)
            guard next == ScanCursor(shard: shard + 1).encoded, keys.count < Self.joinedKeysMax
            else { break }
        }
        let head = RESPText.arrayHead(count: 2) + cursor + RESPText.arrayHead(count: keys.count)
        return head + keys.joined()
    }

    private func nextStep(ofClientCommand command: QueuedCommand) -> Step {
        if step > 0 { return .reply(replies[0]) }
        var filter: ClientFilter?
        let refusal = RESPText.written(version: command.context.version) {
            filter = ClientFilter.parse(command.arguments, into: &$0)
        }
        return filter.map(Step.askForClients) ?? .reply(refusal)
    }

    private func nextStep(ofRandomKey command: QueuedCommand, shards: Int) -> Step {
        let null = RESPText.null(version: command.context.version)
        var target = 0
        switch step {
        case 0:
            let head = [Array("dbsize".utf8)]
            return .send((0..<shards).map { command.part(on: $0, as: .dbsize, head: head) })
        case 1:
            if let firstError { return .reply(firstError) }
            let counts = replies.map { RESPText.parseInteger($0) ?? 0 }
            let total = counts.reduce(0, +)
            guard total > 0 else { return .reply(null) }
            var chosen = Int64.random(in: 0..<total)
            while chosen >= counts[target] {
                chosen -= counts[target]
                target += 1
            }
        default:
            // Perhaps the client may read none of the chosen shard's keys, but some of another
            // shard's.
            guard replies[0] == null, step - 1 < shards else { return .reply(replies[0]) }
            target = (sent[0].shard + 1) % shards
        }
        return .send([command.part(on: target, head: [Array("randomkey".utf8)])])
    }
}

// MARK: A participant's side

extension CommandParts {
    /// Executes a step that a coordinator asks for, other than a whole command.
    static func executeCoordinatorStep(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch context.step {
        case .whole, .estimateCost: break
        case .keyEvent: KeyEvents.deliverKeyEvent(arguments, context, on: &shard)
        case .monitor: Monitors.deliverToMonitors(arguments, context, on: &shard)
        case .databases:
            out.writeBulk(DatabaseMetrics.encode(DatabaseMetrics.all(in: &shard.store)))
        case .wait, .leave, .wake:
            Blocking.handleWaitNotice(metadata, arguments, context: context, into: &out, on: &shard)
        case .borrow:
            let command = LentRecords.command(in: arguments)
            shard[.redis].scratch.lent = LentRecords(arguments)
            defer { shard[.redis].scratch.lent = nil }
            var whole = context
            whole.step = .whole
            if Execution.refuseIfTooCostly(
                metadata, command, context: whole, into: &out, on: &shard)
            {
                return
            }
            Execution.executeWholeCommand(metadata, command, context: whole, into: &out, on: &shard)
        case .stamp, .check, .allow, .lend, .dump, .restore:
            Execution.withCall(metadata, arguments, context: context, into: &out, on: &shard) {
                $0.executeCoordinatorStep()
            }
        }
    }
}

extension RESPText {
    static func sum(of replies: [[UInt8]]) -> [UInt8] {
        integer(replies.reduce(0) { $0 + (parseInteger($1) ?? 0) })
    }
}
