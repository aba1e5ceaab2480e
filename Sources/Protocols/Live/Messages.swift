import Buffers
import Cluster
import Identity
import Keyspace
import Machine
import Pools
import Replication
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Messages that are not stored. The key's shard checks the sender's rights, and puts the message
/// among the key's events. Every shard delivers it to its own Redis subscribers.
enum Messages {
    /// The most bytes of one tenant's waiting messages that are published in one turn.
    private static var resumedBytesMax: Int { 64 * 1024 }

    /// nil: the node can send one more message of `valueBytes` to the subscribers of the work's
    /// key.
    static func publishDelayReason(
        of work: TableWork, by owner: RecordOwner, valueBytes: Int, on shard: inout Shard
    ) -> MessageDelay? {
        let fullTopics = shard[.live].shared.fullTopics
        let publisher = work.caller == .pusherClient ? MessageShares.pusherClients : owner
        if unsafe fullTopics.isFull(topicOf: work, for: publisher) { return .ownFlood }
        let tenant = WaitingMessages.tenant(of: work.caller)
        // Each subscriber that has stopped reading can keep a long message, until it has to give
        // way.
        guard shard.clientMemory.admits(valueBytes, for: tenant) else {
            shard.replyMemory.signalMemoryPressure()
            return .busyNode
        }
        if tenant != .backend, unsafe fullTopics.isFull(topicOf: work, for: nil) {
            return .fullTopic
        }
        return shard.store.hasCapacityForMessage && mayBroadcast(on: shard) ? nil : .busyNode
    }

    static func countRefusedMessage(
        of caller: Caller, after delay: MessageDelay, on shard: borrowing Shard
    ) {
        shard[.live].waitingMessages.countRefusal(
            for: WaitingMessages.tenant(of: caller), isFlood: delay == .ownFlood)
    }

    /// Publishes for a client that may write the key. The outcome is `later` if the message must
    /// wait, unless it `hasWaited` before it came here.
    static func publish(
        _ work: TableWork, isJSON: Bool, hasWaited: Bool, on shard: inout Shard
    ) -> Outcome {
        if let refusal = shard.publishRefusal { return refusal }
        // Pusher's HTTP API has applied its own limit.
        let isChecked = work.caller == .nodeComponent(.pusher)
        guard unsafe work.value.count <= TopicMessage.valueBytesMax || isChecked else {
            return .error(.contentTooLarge, "A published message must be at most 64 KiB")
        }
        guard shard.store.hasCapacityForMessage else { return .later }
        let owner = isJSON ? work.caller.principal : work.caller.author
        if !hasWaited {
            let name = WaitingMessages.Name(
                tenant: WaitingMessages.tenant(of: work.caller), hash: work.hash)
            guard shard[.live].waitingMessages.queues[name] == nil,
                unsafe publishDelayReason(
                    of: work, by: owner, valueBytes: work.value.count, on: &shard)
                    == nil
            else { return .later }
        }
        if shard.transport.isPaced, work.caller.isPrivileged {
            _ = shard[.live].shared.publishingBackends.withLock { $0.insert(owner.rawValue) }
        }
        unsafe publishAndBroadcast(work, by: owner, isJSON: isJSON, on: &shard)
        return Outcome(status: .accepted, body: .text("{\"message\":\"Published\"}"))
    }

    /// Only other shards, other nodes and Redis channels need a copy of the message.
    private static func publishAndBroadcast(
        _ work: TableWork, by owner: RecordOwner, isJSON: Bool, on shard: inout Shard
    ) {
        guard
            shard.shardCount > 1 || shard.store.isInCluster
                || shard.commandServer?.hasSubscribers(in: shard.states) == true
        else {
            let message = unsafe BorrowedMessage(
                table: shard.store.tableName(work.table).bytes, key: work.key.bytes,
                value: work.value.bytes,
                ownerName: shard.store.owners.name(of: owner.rawValue), isJSON: isJSON,
                timeMs: shard.turn.wallMs)
            return shard.store.publish(message, in: work.table, by: owner)
        }
        let id = shard.store.owners.identifier(of: owner.rawValue)
        let message = unsafe TopicMessage(
            table: Array(shard.store.tableName(work.table)), key: Array(work.key),
            value: Array(work.value), isJSON: isJSON, timeMs: shard.turn.wallMs, ownerHigh: id.high,
            ownerLow: id.low, ownerName: Array(shard.store.owners.name(of: owner.rawValue)))
        broadcast(message, on: &shard)
        let subscribing = shard[.live].shared.subscriptionsInFlight.shardsWithUnknownSubscribers(
            for: shard.shardIndex)
        shard.store.publish(message, in: work.table, by: owner, alsoTo: subscribing)
        shard.commandServer?.deliverTopicMessage(message, in: work.table, by: owner, on: &shard)
    }

    /// Keeps the work of a publisher until its topic has capacity, behind its earlier messages to
    /// the key.
    @inline(never)
    static func delayPublish(_ work: MessageView, from sender: Int, on shard: inout Shard) {
        let head = work.head(as: Message.Work.self)
        let name = WaitingMessages.Name(
            tenant: WaitingMessages.tenant(of: head.caller), hash: head.hash)
        guard shard[.live].waitingMessages.reserveBytes(heldBytes(of: work), for: name.tenant)
        else {
            return refuseMessage(work, from: sender, on: &shard)
        }
        shard.clientMemory.forceAcquire(work.count, for: name.tenant)
        let copy = OwnedMessage(copying: work)
        scheduleWaitingMessages(on: &shard)
        if shard[.live].waitingMessages.queues[name] == nil {
            let queue = WaitingMessages.Queue(name)
            shard[.live].waitingMessages.queues[name] = queue
            shard[.live].waitingMessages.turns.append(queue)
        }
        shard[.live].waitingMessages.queues[name]?.waiters.append(
            Shard.MemoryWaiter(
                message: copy, from: sender, tenant: name.tenant, sinceMs: shard.turn.nowMs))
    }

    /// A long value lies outside its work.
    private static func heldBytes(of work: MessageView) -> Int {
        let head = work.head(as: Message.Work.self)
        return unsafe work.count + (head.valueMemory == nil ? 0 : Int(head.valueCount))
    }

    /// Lets the waiting messages try again in the next turn.
    static func scheduleWaitingMessages(on shard: inout Shard) {
        guard !shard[.live].waitingMessages.isScheduled else { return }
        shard[.live].waitingMessages.isScheduled = true
        shard.runLater(onShard: shard.shardIndex) { publishWaitingMessages(on: &$0) }
    }

    /// The same once memory, a mailbox or the queue to the other nodes may have space.
    private static func scheduleWaitingMessagesWhenSpaceFrees(on shard: inout Shard) {
        guard !shard[.live].waitingMessages.isRetried else { return }
        shard[.live].waitingMessages.isRetried = true
        shard.scheduleRetry { shard in
            shard[.live].waitingMessages.isRetried = false
            if !shard[.live].waitingMessages.isScheduled { publishWaitingMessages(on: &shard) }
        }
    }

    /// Wakes the shard when its oldest message has to be refused. No later message is due earlier.
    private static func scheduleMessageTimeout(on shard: inout Shard) {
        guard !shard[.live].waitingMessages.hasTimer else { return }
        let arrivals = shard[.live].waitingMessages.turns.compactMap { $0.waiters.first?.sinceMs }
        guard let sinceMs = arrivals.min() else { return }
        let dueMs = max(sinceMs + ShardSettings.messageWaitMs, shard.turn.nowMs)
        shard[.live].waitingMessages.hasTimer = true
        shard.after(ms: dueMs - shard.turn.nowMs) { shard in
            shard[.live].waitingMessages.hasTimer = false
            scheduleWaitingMessages(on: &shard)
        }
    }

    /// Gives each queue a turn, those of backends first. One that has sent goes to the back.
    private static func publishWaitingMessages(on shard: inout Shard) {
        shard[.live].waitingMessages.isScheduled = false
        guard !shard[.live].waitingMessages.queues.isEmpty else { return }
        // Register before checking the topics, so that no topic can drain unnoticed.
        shard[.live].shared.fullTopics.addWaitingShard(shard.shardIndex)
        let turns = Swift.exchange(&shard[.live].waitingMessages.turns, with: [])
        let ofBackends = turns.filter { $0.name.tenant == .backend }
        var sentBytes: [Tenant: Int] = [:]
        var served: [WaitingMessages.Queue] = []
        for queue in ofBackends + turns.filter({ $0.name.tenant != .backend }) {
            let before = sentBytes[queue.name.tenant, default: 0]
            let bytes = publishWaitingMessages(
                of: queue, bytesMax: resumedBytesMax - before, on: &shard)
            sentBytes[queue.name.tenant] = before + bytes
            if queue.waiters.isEmpty {
                shard[.live].waitingMessages.queues[queue.name] = nil
            } else if bytes > 0 {
                served.append(queue)
            } else {
                shard[.live].waitingMessages.turns.append(queue)
            }
        }
        shard[.live].waitingMessages.turns += served
        scheduleMessageTimeout(on: &shard)
    }

    /// Publishes what fits, and refuses what has waited too long. Returns the published bytes.
    private static func publishWaitingMessages(
        of queue: WaitingMessages.Queue, bytesMax: Int, on shard: inout Shard
    ) -> Int {
        var bytes = 0
        while let waiter = queue.waiters.first {
            let message = waiter.message
            let work = message.view
            let head = work.head(as: Message.Work.self)
            var body = work.body(after: head)
            let key = unsafe body.read(count: head.keyCount).unsafeBuffer
            let target = unsafe TableWork(
                kind: .publish, caller: head.caller, table: head.table, hash: head.hash, key: key)
            var delay: MessageDelay? = .ownFlood
            if bytes < bytesMax {
                delay = unsafe publishDelayReason(
                    of: target, by: head.caller.principal, valueBytes: Int(head.valueCount),
                    on: &shard)
            }
            if delay == .ownFlood { queue.isFlood = true }
            if delay == nil, !shard.hasWaitingWrite(keyHash: head.hash),
                !shard.hasLocks || !shard.mustWaitForLock(head.hash)
            {
                bytes += Int(head.valueCount) + 256
                shard.refreshTables()
                shard.runMailedWork(work, from: waiter.from, hasWaited: true)
            } else if shard.turn.nowMs >= waiter.sinceMs + ShardSettings.messageWaitMs {
                if let delay {
                    countRefusedMessage(
                        of: head.caller, after: queue.isFlood ? .ownFlood : delay, on: shard)
                }
                refuseMessage(work, from: waiter.from, on: &shard)
            } else {
                // Only a topic announces that it has capacity again.
                let waitsForTopic = delay == .ownFlood || delay == .fullTopic
                if bytes >= bytesMax {
                    scheduleWaitingMessages(on: &shard)
                } else if !waitsForTopic {
                    scheduleWaitingMessagesWhenSpaceFrees(on: &shard)
                }
                break
            }
            queue.waiters.removeFirst()
            shard[.live].waitingMessages.releaseBytes(heldBytes(of: work), from: queue.name.tenant)
            shard.clientMemory.release(work.count, from: queue.name.tenant)
        }
        return bytes
    }

    private static func refuseMessage(_ work: MessageView, from sender: Int, on shard: inout Shard)
    {
        unsafe shard.refuseWork(
            work, from: sender,
            with: .error(
                .tooManyRequests, "Too many messages are queued for this topic: try again"))
    }

    /// Delivers a message from another shard or node.
    static func deliverBroadcastMessage(_ message: TopicMessage, on shard: inout Shard) {
        let id = Identifier(high: message.ownerHigh, low: message.ownerLow)
        let owners = shard.store.owners
        guard !shard.isLoading,
            let table = shard.store.findOrAddTable(in: .shared, named: message.table.bytes),
            let owner = owners.number(adding: id, name: message.ownerName.bytes)
        else { return }
        if !message.isLost {
            shard.commandServer?.deliverTopicMessage(
                message, in: table, by: Principal(rawValue: owner), on: &shard)
        }
        guard shard.store.shard(of: message.key.bytes, in: table) == shard.shardIndex else {
            return
        }
        let subscribing = shard[.live].shared.subscriptionsInFlight.shardsWithUnknownSubscribers(
            for: shard.shardIndex)
        // The other node has accepted the message, so it can't wait.
        shard.store.publish(
            shard.store.hasCapacityForMessage ? message : message.lost, in: table,
            by: Principal(rawValue: owner), alsoTo: subscribing)
    }

    /// The most memory of messages that wait for the shards.
    private static var queuedMessageBytesMax: Int { 32 << 20 }

    /// False: too many messages wait for the shards already.
    static func mayBroadcast(on shard: borrowing Shard) -> Bool {
        shard.peers.exchange.mergingBytes.load(ordering: .relaxed) < queuedMessageBytesMax
    }

    /// Sends a message to the other shards and nodes.
    static func broadcast(_ message: TopicMessage, on shard: inout Shard) {
        shard.peers.exchange.deliverToShards(message, except: shard.shardIndex)
        if shard.store.isInCluster { shard.peers.exchange.sendToThread(.message(message)) }
    }
}
