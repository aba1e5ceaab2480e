import Buffers
import Cluster
import Identity
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import Storage
import Wire

/// Messages that are not stored. The key's shard checks the sender's rights, and puts the message
/// among the key's events. Every shard delivers it to its own Redis subscribers.
extension Shard {
    /// How long a publisher waits before it is refused.
    static var messageWaitMs: UInt64 { 1000 }
    /// The most bytes of one payer's waiting messages that are published in one turn.
    private static var resumedBytesMax: Int { 64 * 1024 }

    /// Why a message can't be accepted now.
    enum MessageDelay {
        case ownFlood
        /// The messages of other users fill the topic.
        case fullTopic
        /// Memory, or the way to other shards or nodes, has no room.
        case busyNode
    }

    /// nil: the node can send one more message of `valueBytes` to the listeners of the work's key.
    mutating func messageDelay(_ work: TableWork, by owner: RecordOwner, valueBytes: Int)
        -> MessageDelay?
    {
        let fullTopics = nodeState.fullTopics
        let publisher = work.caller == .pusherClient ? MessageShares.pusherClients : owner
        if unsafe fullTopics.cover(work, of: publisher) { return .ownFlood }
        let payer = WaitingMessages.payer(work.caller)
        // Each listener that has stopped reading can keep a long message, until it has to give way.
        guard clientMemory.admits(valueBytes, for: payer) else {
            replyMemory.callForRoom()
            return .busyNode
        }
        if payer != .backend, unsafe fullTopics.cover(work, of: nil) { return .fullTopic }
        return store.hasRoomForMessage && maySpread ? nil : .busyNode
    }

    func countRefusedMessage(of caller: Caller, _ delay: MessageDelay) {
        live.waitingMessages.countRefusal(
            for: WaitingMessages.payer(caller), isFlood: delay == .ownFlood)
    }

    /// A node that is not fit to serve might not get a message to all others.
    var publishRefusal: Outcome? {
        mutating get { unfitness.map { .error(.serviceUnavailable, $0.message) } }
    }

    /// Publishes for a client that may write the key. The outcome is `later` if the message must
    /// wait, unless it `hasWaited` before it came here.
    @inline(never)
    mutating func publish(_ work: TableWork, isJSON: Bool, hasWaited: Bool = false) -> Outcome {
        if let refusal = publishRefusal { return refusal }
        // Pusher's HTTP API has applied its own limit.
        let isChecked = work.caller == .node(.pusher)
        guard unsafe work.value.count <= TopicMessage.valueBytesMax || isChecked else {
            return .error(.contentTooLarge, "A published message must be at most 64 KiB")
        }
        guard store.hasRoomForMessage else { return .later }
        let owner = isJSON ? work.caller.principal : work.caller.author
        if !hasWaited, !live.resumesMessage {
            let name = WaitingMessages.Name(
                payer: WaitingMessages.payer(work.caller), hash: work.hash)
            guard live.waitingMessages.queues[name] == nil,
                unsafe messageDelay(work, by: owner, valueBytes: work.value.count) == nil
            else { return .later }
        }
        if transport.isPaced, work.caller.isPrivileged {
            _ = nodeState.publishingBackends.withLock { $0.insert(owner.rawValue) }
        }
        unsafe distribute(work, by: owner, isJSON: isJSON)
        return Outcome(status: .accepted, body: .text("{\"message\":\"Published\"}"))
    }

    /// Only other shards, other nodes and Redis channels need a copy of the message.
    private mutating func distribute(_ work: TableWork, by owner: RecordOwner, isJSON: Bool) {
        guard nodeState.shardCount > 1 || store.isInCluster || !resp.channels.isEmpty else {
            let message = unsafe LentMessage(
                table: store.tableName(work.table).bytes, key: work.key.bytes,
                value: work.value.bytes,
                ownerName: store.owners.name(of: owner.rawValue), isJSON: isJSON,
                timeMs: turn.wallMs)
            return store.publish(message, in: work.table, by: owner)
        }
        let id = store.owners.identifier(of: owner.rawValue)
        let message = unsafe TopicMessage(
            table: Array(store.tableName(work.table)), key: Array(work.key),
            value: Array(work.value), isJSON: isJSON, timeMs: turn.wallMs, ownerHigh: id.high,
            ownerLow: id.low, ownerName: Array(store.owners.name(of: owner.rawValue)))
        spread(message)
        let subscribing = nodeState.subscriptionsInFlight.possibleSenders(to: number)
        store.publish(message, in: work.table, by: owner, alsoTo: subscribing)
        deliverToChannel(message, in: work.table, by: owner)
    }

    /// Keeps the work of a publisher until its topic has room, behind its earlier messages to the key.
    @inline(never)
    mutating func delayMessage(_ work: MessageView, from shard: Int) {
        let head = work.head(as: Message.Work.self)
        let name = WaitingMessages.Name(payer: WaitingMessages.payer(head.caller), hash: head.hash)
        guard live.waitingMessages.take(Self.heldBytes(of: work), for: name.payer) else {
            return refuseMessage(work, from: shard)
        }
        clientMemory.hold(work.count, for: name.payer)
        let copy = KeptMessage(copying: work)
        scheduleWaitingMessages()
        if live.waitingMessages.queues[name] == nil {
            let queue = WaitingMessages.Queue(name)
            live.waitingMessages.queues[name] = queue
            live.waitingMessages.turns.append(queue)
        }
        live.waitingMessages.queues[name]?.waiters.append(
            RoomWaiter(message: copy, from: shard, payer: name.payer, sinceMs: turn.nowMs))
    }

    /// A long value lies outside its work.
    private static func heldBytes(of work: MessageView) -> Int {
        let head = work.head(as: Message.Work.self)
        return unsafe work.count + (head.valueMemory == nil ? 0 : Int(head.valueCount))
    }

    /// Lets the waiting messages try again in the next turn.
    mutating func scheduleWaitingMessages() {
        guard !live.waitingMessages.isScheduled else { return }
        live.waitingMessages.isScheduled = true
        runLater(on: number) { $0.resumeMessages() }
    }

    /// Wakes the shard when its oldest message has to be refused. No later message is due earlier.
    private mutating func setMessageTimer() {
        guard !live.waitingMessages.hasTimer else { return }
        let arrivals = live.waitingMessages.turns.compactMap { $0.waiters.first?.sinceMs }
        guard let sinceMs = arrivals.min() else { return }
        let dueMs = max(sinceMs + Self.messageWaitMs, turn.nowMs)
        live.waitingMessages.hasTimer = true
        after(ms: dueMs - turn.nowMs) { shard in
            shard.live.waitingMessages.hasTimer = false
            shard.scheduleWaitingMessages()
        }
    }

    /// Gives each queue a turn, those of backends first. One that has sent goes to the back.
    private mutating func resumeMessages() {
        live.waitingMessages.isScheduled = false
        guard !live.waitingMessages.queues.isEmpty else { return }
        // Before the topics are looked at, so that none can get room unnoticed.
        nodeState.fullTopics.addWaitingShard(number)
        let turns = Swift.exchange(&live.waitingMessages.turns, with: [])
        let ofBackends = turns.filter { $0.name.payer == .backend }
        var sentBytes: [Payer: Int] = [:]
        var served: [WaitingMessages.Queue] = []
        for queue in ofBackends + turns.filter({ $0.name.payer != .backend }) {
            let before = sentBytes[queue.name.payer, default: 0]
            let bytes = resumeMessages(of: queue, bytesMax: Self.resumedBytesMax - before)
            sentBytes[queue.name.payer] = before + bytes
            if queue.waiters.isEmpty {
                live.waitingMessages.queues[queue.name] = nil
            } else if bytes > 0 {
                served.append(queue)
            } else {
                live.waitingMessages.turns.append(queue)
            }
        }
        live.waitingMessages.turns += served
        setMessageTimer()
    }

    /// Publishes what has room, and refuses what has waited too long. Returns the published bytes.
    private mutating func resumeMessages(of queue: WaitingMessages.Queue, bytesMax: Int) -> Int {
        var bytes = 0
        while let waiter = queue.waiters.first {
            let message = waiter.message
            let work = message.view
            let head = work.head(as: Message.Work.self)
            var body = work.body(after: head)
            let key = unsafe body.take(head.keyCount).unsafeBuffer
            let target = unsafe TableWork(
                kind: .publish, caller: head.caller, table: head.table, hash: head.hash, key: key)
            var delay: MessageDelay? = .ownFlood
            if bytes < bytesMax {
                delay = unsafe messageDelay(
                    target, by: head.caller.principal, valueBytes: Int(head.valueCount))
            }
            if delay == .ownFlood { queue.isFlood = true }
            if delay == nil, !hasWaitingWrite(head.hash), !hasLocks || !mustWait(head.hash) {
                bytes += Int(head.valueCount) + 256
                live.resumesMessage = true
                receive(work, from: waiter.from)
                live.resumesMessage = false
            } else if turn.nowMs >= waiter.sinceMs + Self.messageWaitMs {
                if let delay {
                    countRefusedMessage(of: head.caller, queue.isFlood ? .ownFlood : delay)
                }
                refuseMessage(work, from: waiter.from)
            } else {
                // Only a topic announces that it has room again.
                let waitsForTopic = bytes < bytesMax && (delay == .ownFlood || delay == .fullTopic)
                if !waitsForTopic { scheduleWaitingMessages() }
                break
            }
            queue.waiters.removeFirst()
            live.waitingMessages.give(Self.heldBytes(of: work), from: queue.name.payer)
            clientMemory.give(work.count, from: queue.name.payer)
        }
        return bytes
    }

    private mutating func refuseMessage(_ work: MessageView, from shard: Int) {
        unsafe refuseWork(
            work, from: shard,
            with: .error(
                .tooManyRequests, "Too many messages are queued for this topic: try again"))
    }

    /// Delivers a message from another shard or node.
    mutating func receive(_ message: TopicMessage) {
        let id = Identifier(high: message.ownerHigh, low: message.ownerLow)
        let owners = store.owners
        guard !isLoading,
            let table = store.table(.shared, message.table.bytes),
            let owner = owners.number(adding: id, name: message.ownerName.bytes)
        else { return }
        if !message.isLost { deliverToChannel(message, in: table, by: Principal(rawValue: owner)) }
        guard store.shard(of: message.key.bytes, in: table) == number else { return }
        let subscribing = nodeState.subscriptionsInFlight.possibleSenders(to: number)
        // The other node has accepted the message, so it can't wait.
        store.publish(
            store.hasRoomForMessage ? message : message.lost, in: table,
            by: Principal(rawValue: owner), alsoTo: subscribing)
    }
}
