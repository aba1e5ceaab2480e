import Buffers
import Cluster
import Identity
public import Keyspace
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
    typealias Waiting = WaitingMessages<(message: OwnedMessage, sender: Int)>

    /// The most memory of messages that wait for the shards.
    private static var queuedBytesMax: Int { 32 << 20 }
    private static var tooMany: Outcome {
        .error(.tooManyRequests, "Too many messages are queued for this topic: try again")
    }

    /// nil: the node can send one more message of `valueBytes` to the subscribers of the work's
    /// key.
    static func publishDelayReason(
        of work: TableWork, by owner: RecordOwner, valueBytes: Int, on shard: inout Shard
    ) -> MessageDelay? {
        let fullTopics = shard[.live].shared.fullTopics
        let publisher = work.caller.isPusherClient ? MessageShares.pusherClients : owner
        if unsafe fullTopics.isFull(topicOf: work, for: publisher) { return .ownFlood }
        let tenant = work.caller.publishingTenant
        // Each subscriber that has stopped reading can keep a long message, until it has to give
        // way.
        guard shard.clientMemory.admits(valueBytes, for: tenant) else {
            shard.replyMemory.signalMemoryPressure()
            return .busyNode
        }
        if tenant != .backend, unsafe fullTopics.isFull(topicOf: work, for: nil) {
            return .fullTopic
        }
        let queuedBytes = shard.peers.exchange.backlog.mergingBytes.load(ordering: .relaxed)
        return shard.store.hasCapacityForMessage && queuedBytes < queuedBytesMax ? nil : .busyNode
    }

    /// Publishes for a client that may write the key. The outcome is `later` if the message must
    /// wait, unless it `hasWaited` before it came here.
    static func publish(
        _ work: TableWork, isJSON: Bool, hasWaited: Bool, on shard: inout Shard
    ) -> Outcome {
        if let refusal = shard.publishRefusal { return refusal }
        // Pusher's HTTP API has applied its own limit. A caller that another node has forwarded has a
        // login and a time of its check, which `irrevocable` leaves out of the comparison.
        let isTooLong = work.valueCount > TopicMessage.valueBytesMax
        if isTooLong, work.caller.irrevocable != .nodeComponent(.pusher) {
            return .error(.contentTooLarge, "A published message must be at most 64 KiB")
        }
        guard shard.store.hasCapacityForMessage else { return .later }
        let owner = isJSON ? work.caller.principal : work.caller.author
        if !hasWaited {
            let tenant = work.caller.publishingTenant
            guard !shard[.live].waitingMessages.hasMessages(of: tenant, toKey: work.hash),
                unsafe publishDelayReason(
                    of: work, by: owner, valueBytes: work.valueCount, on: &shard)
                    == nil
            else { return .later }
        }
        if shard.transport.isPaced, work.caller.isPrivileged {
            shard[.live].shared.recordPublishingBackend(owner)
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
                value: work.value.bytes, ownerName: shard.store.owners.name(of: owner.rawValue),
                isJSON: isJSON, timeMs: shard.turn.wallMs)
            return shard.store.publish(message, in: work.table, by: owner)
        }
        let id = shard.store.owners.identifier(of: owner.rawValue)
        let message = unsafe TopicMessage(
            table: Array(shard.store.tableName(work.table)), key: Array(work.key),
            value: Array(work.value), isJSON: isJSON, timeMs: shard.turn.wallMs, ownerHigh: id.high,
            ownerLow: id.low, ownerName: Array(shard.store.owners.name(of: owner.rawValue)))
        shard.peers.exchange.deliverToShards(message, except: shard.shardIndex)
        if shard.store.isInCluster { shard.peers.exchange.sendToThread(.message(message)) }
        let subscribing = shard[.live].shared.subscriptionsInFlight.shardsWithUnknownSubscribers(
            for: shard.shardIndex)
        shard.store.publish(message, in: work.table, by: owner, alsoTo: subscribing)
        shard.commandServer?.deliverTopicMessage(message, in: work.table, by: owner, on: &shard)
    }

    /// Delivers a message from another shard or node.
    static func deliverBroadcastMessage(_ message: TopicMessage, on shard: inout Shard) {
        let id = Identifier(high: message.ownerHigh, low: message.ownerLow)
        guard !shard.isLoading,
            let table = shard.store.findOrAddTable(in: .shared, named: message.table.bytes),
            let number = shard.store.owners.number(adding: id, name: message.ownerName.bytes)
        else { return }
        let owner = Principal(rawValue: number)
        if !message.isLost {
            shard.commandServer?.deliverTopicMessage(message, in: table, by: owner, on: &shard)
        }
        guard shard.store.shard(of: message.key.bytes, in: table) == shard.shardIndex else {
            return
        }
        let subscribing = shard[.live].shared.subscriptionsInFlight.shardsWithUnknownSubscribers(
            for: shard.shardIndex)
        // The other node has accepted the message, so it can't wait.
        let kept = shard.store.hasCapacityForMessage ? message : message.lost
        shard.store.publish(kept, in: table, by: owner, alsoTo: subscribing)
    }

    // MARK: Waiting

    /// Keeps the work of a publisher until its topic has capacity, behind its earlier messages to
    /// the key.
    @inline(never)
    static func delayPublish(_ work: MessageView, from sender: Int, on shard: inout Shard) {
        let head = work.head(as: Message.Work.self)
        let (tenant, valueBytes) = (head.caller.publishingTenant, Int(head.valueCount))
        // A long value lies outside its work.
        let heldBytes = unsafe work.count + (head.valueMemory == nil ? 0 : valueBytes)
        guard
            shard[.live].waitingMessages.add(
                (OwnedMessage(copying: work), sender), of: tenant, toKey: head.hash,
                valueBytes: valueBytes, heldBytes: heldBytes, at: shard.turn.nowMs)
        else { return unsafe shard.refuseWork(work, from: sender, with: tooMany) }
        shard.clientMemory.forceAcquire(work.count, for: tenant)
        scheduleWaitingMessages(on: &shard)
    }

    /// Lets the waiting messages try again.
    static func scheduleWaitingMessages(
        at wakeUp: Waiting.WakeUp = .nextTurn, on shard: inout Shard
    ) {
        guard shard[.live].waitingMessages.expect(wakeUp) else { return }
        let step = { (shard: inout Shard) in publishWaitingMessages(after: wakeUp, on: &shard) }
        switch wakeUp {
        case .nextTurn: shard.runLater(onShard: shard.shardIndex, step)
        case .freeSpace: shard.scheduleRetry(step)
        }
    }

    private static func publishWaitingMessages(after wakeUp: Waiting.WakeUp, on shard: inout Shard)
    {
        guard shard[.live].waitingMessages.beginRound(after: wakeUp) else { return }
        // Register before checking the topics, so that no topic can drain unnoticed.
        shard[.live].shared.fullTopics.addWaitingShard(shard.shardIndex)
        while let waiter = shard[.live].waitingMessages.next { tryAgain(waiter, on: &shard) }
        guard let dueMs = shard[.live].waitingMessages.endRound() else { return }
        shard.after(ms: dueMs - min(dueMs, shard.turn.nowMs)) { shard in
            shard[.live].waitingMessages.timerDidFire()
            scheduleWaitingMessages(on: &shard)
        }
    }

    private static func tryAgain(_ waiter: Waiting.Waiter, on shard: inout Shard) {
        let (message, sender) = waiter.work
        let work = message.view
        let head = work.head(as: Message.Work.self)
        var body = work.body(after: head)
        let key = unsafe body.read(count: head.keyCount).unsafeBuffer
        let target = unsafe TableWork(
            kind: .publish, caller: head.caller, table: head.table, hash: head.hash, key: key)
        var delay: MessageDelay? = .ownFlood
        if shard[.live].waitingMessages.hasBudget(for: waiter.tenant) {
            delay = unsafe publishDelayReason(
                of: target, by: head.caller.principal, valueBytes: Int(head.valueCount), on: &shard)
        }
        let isBlocked =
            delay == nil
            && (shard.hasWaitingWrite(keyHash: head.hash)
                || shard.hasLocks && shard.mustWaitForLock(head.hash))
        let nowMs = shard.turn.nowMs
        switch shard[.live].waitingMessages.decide(delay: delay, isBlocked: isBlocked, at: nowMs) {
        case .wait(nil): return
        case .wait(let wakeUp?): return scheduleWaitingMessages(at: wakeUp, on: &shard)
        case .refuse: unsafe shard.refuseWork(work, from: sender, with: tooMany)
        case .publish:
            shard.refreshTables()
            shard.runMailedWork(work, from: sender, hasWaited: true)
        }
        shard[.live].waitingMessages.removeNext()
        shard.clientMemory.release(work.count, from: waiter.tenant)
    }
}

extension Caller {
    /// Publishes the events of Pusher's clients, which together wait as one user.
    public static var pusherClient: Caller { Caller(.pusher, [.admin, .ownerless]) }

    /// Also if another node has forwarded the event, which gives the caller a login and a check.
    package var isPusherClient: Bool { irrevocable == .pusherClient }

    /// Whose share its waiting messages take. A publisher has signed in, or is on this machine.
    var publishingTenant: Tenant {
        isPusherClient ? .user(principal.rawValue) : Tenant(self, network: 0)
    }
}
