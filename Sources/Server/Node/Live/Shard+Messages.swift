import Buffers
import Cluster
import HTTPAPI
import Identity
import Keyspace
import Monitoring
import Storage
import Wire

/// Messages that are not stored. The key's shard checks the sender's rights, and puts the message
/// among the key's events. Every shard delivers it to its own Redis subscribers.
extension Shard {
    /// How long a publisher waits before it is refused.
    static var messageWaitMs: UInt64 { 1000 }
    /// The most bytes of one key's waiting messages that are published in one turn.
    private static var resumedBytesMax: Int { 64 * 1024 }

    /// Whether the node can send one more message to a key's listeners.
    mutating func hasRoomForMessage(
        _ table: TableNumber, _ hash: UInt64, _ key: UnsafeRawBufferPointer
    ) -> Bool {
        unsafe store.hasRoomForMessage && maySpread
            && !state.pointee.fullTopics.cover(table, hash, key)
    }

    /// Publishes for a client that may write the key. The outcome is `later` if the message must
    /// wait, unless it `hasWaited` before it came here.
    @inline(never)
    mutating func publish(_ work: TableWork, isJSON: Bool, hasWaited: Bool = false) -> Outcome {
        guard unsafe work.value.count <= TopicMessage.valueBytesMax else {
            return .error(.contentTooLarge, "A published message must be at most 64 KiB")
        }
        guard store.hasRoomForMessage else { return .later }
        if !hasWaited, !live.resumesMessage {
            guard live.waitingMessages[work.hash] == nil,
                unsafe hasRoomForMessage(work.table, work.hash, work.key)
            else { return .later }
        }
        let owner = isJSON ? work.asker.principal : work.asker.author
        let id = store.owners.identifier(of: owner.rawValue)
        let message = unsafe TopicMessage(
            table: Array(store.tableName(work.table)), key: Array(work.key),
            value: Array(work.value), isJSON: isJSON, timeMs: turn.wallMs, ownerHigh: id.high,
            ownerLow: id.low, ownerName: Array(store.owners.name(of: owner.rawValue)))
        spread(message)
        store.publish(message, in: work.table, by: owner)
        deliverToChannel(message, in: work.table, by: owner)
        return Outcome(status: .accepted, body: .text("{\"message\":\"Published\"}"))
    }

    /// Keeps the work of a publisher until its topic has room, behind the key's earlier messages.
    /// Those who wait get only a part of client memory, because all other topics need it too.
    @inline(never)
    mutating func delayMessage(_ work: UnsafeRawBufferPointer, from shard: Int) {
        let waitingBytes = unsafe live.waitingMessageBytes + Self.heldBytes(of: work)
        guard waitingBytes <= clientMemory.backlogBytesMax / store.shardCount,
            clientMemory.hasRoom(work.count)
        else { return unsafe refuseMessage(work, from: shard) }
        live.waitingMessageBytes = waitingBytes
        clientMemory.holdBuffer(work.count)
        let copy = UnsafeMutableRawBufferPointer.allocate(byteCount: work.count, alignment: 8)
        unsafe copy.copyMemory(from: work)
        let hash = unsafe work.load(as: Message.Work.self).hash
        if live.waitingMessages[hash] == nil {
            runLater(on: number) { $0.resumeMessages(of: hash) }
        }
        live.waitingMessages[hash, default: []].append(
            unsafe RoomWaiter(
                message: copy, from: shard, payer: replyMemory.payer, sinceMs: turn.nowMs))
    }

    /// A long value lies outside its work.
    private static func heldBytes(of work: UnsafeRawBufferPointer) -> Int {
        let head = unsafe work.load(as: Message.Work.self)
        return unsafe work.count + (head.valueMemory == nil ? 0 : Int(head.valueCount))
    }

    private mutating func resumeMessages(of hash: UInt64) {
        var bytes = 0
        while let waiter = live.waitingMessages[hash]?.first {
            let work = unsafe UnsafeRawBufferPointer(waiter.message)
            let head = unsafe work.load(as: Message.Work.self)
            let key = unsafe UnsafeRawBufferPointer(
                rebasing: work.dropFirst(MemoryLayout<Message.Work>.size).prefix(Int(head.keyCount))
            )
            if bytes < Self.resumedBytesMax, unsafe hasRoomForMessage(head.table, hash, key),
                !hasWaitingWrite(hash), !hasLocks || !mustWait(hash)
            {
                bytes += Int(head.valueCount) + 256
                live.resumesMessage = true
                unsafe receive(work, from: waiter.from)
                live.resumesMessage = false
            } else if turn.nowMs >= waiter.sinceMs + Self.messageWaitMs {
                unsafe refuseMessage(work, from: waiter.from)
            } else {
                return runLater(on: number) { $0.resumeMessages(of: hash) }
            }
            live.waitingMessages[hash]?.removeFirst()
            live.waitingMessageBytes -= unsafe Self.heldBytes(of: work)
            clientMemory.releaseBuffer(work.count)
            unsafe work.deallocate()
        }
        live.waitingMessages[hash] = nil
    }

    private mutating func refuseMessage(_ work: UnsafeRawBufferPointer, from shard: Int) {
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
            let table = unsafe message.table.withUnsafeBytes({ unsafe store.table(.shared, $0) }),
            let owner = unsafe message.ownerName.withUnsafeBytes({
                unsafe owners.number(adding: id, name: $0)
            })
        else { return }
        if !message.isLost { deliverToChannel(message, in: table, by: Principal(rawValue: owner)) }
        guard
            unsafe message.key.withUnsafeBytes({ unsafe store.shard(of: $0, in: table) }) == number
        else { return }
        // The other node has accepted the message, so it can't wait.
        store.publish(
            store.hasRoomForMessage ? message : message.lost, in: table,
            by: Principal(rawValue: owner))
    }
}
