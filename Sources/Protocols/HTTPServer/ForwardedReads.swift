import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime
import Storage
import Wire

/// A plain read that another shard has forwarded. It refers to the message in the mailbox.
@unsafe private struct ForwardedRead {
    var head: UnsafePointer<Message.Reads>? = nil
    var name = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    var table: TableNumber = 0
    var hash: UInt64 = 0
    var ticket: UInt64 = 0
    var record = PrefetchedRecord.none
}

/// Plain reads on a node with several shards. A pipeline's reads for one shard travel in one message.
/// The key's shard sends the complete replies back together, so the connection's shard only copies
/// them to the output.
///
/// Each read has a ticket of its own. So in all other cases (no such key, a locked key, a long value,
/// a record that is not on disk yet) that read alone takes the general path, which gives the same reply.
///
/// It is safe because the shard serves the queued reads before it releases their messages.
@safe struct ForwardedReads {
    /// Reads that are answered together: fewer than `batchMax`, and those of one more message.
    private let reads = unsafe ImmortalArray(count: 2 * PlainRead.batchMax) { _ in
        unsafe ForwardedRead()
    }

    /// On the connection's shard: takes the replies that `serve` has sent.
    @inline(never)
    static func receiveReadReplies(_ message: MessageView, on shard: inout Shard) {
        var replies = MessageParts(of: message, after: MemoryLayout<Message.Kind>.size)
        var count: UInt64 = 0
        while let reply = replies.next() {
            count &+= 1
            shard.deliverReplyInOrder(reply.ticket, whole: reply.bytes)
        }
        shard.metrics.counters.replies2xx &+= count
        // Each reply counts as a message, and `readMailboxes` has counted one.
        shard.metrics.counters.messages &+= count &- 1
    }

    /// Answers the first `count` queued reads. All of their records are prefetched before
    /// the first one is needed.
    @inline(never)
    func serve(count: Int, from sender: Int, on shard: inout Shard) {
        for index in 0..<count {
            unsafe reads[index].record = shard.store.keyspace.prefetchRecord(reads[index].hash)
        }
        // Prefetched records are valid until the keyspace changes, as it may on the general path.
        var isPrefetched = true
        var next = 0
        while next < count {
            let end = replyInOneMessage(
                next..<count, isPrefetched: isPrefetched, to: sender, on: &shard)
            if end == next {
                unsafe executeAsWork(reads[next], to: sender, on: &shard)
                isPrefetched = false
            }
            next = max(end, next &+ 1)
        }
    }

    /// Answers the first of these reads in one message, as far as they are plain and
    /// fit. Returns the index of the first one that is left.
    @inline(always)
    private func replyInOneMessage(
        _ indices: Range<Int>, isPrefetched: Bool, to target: Int, on shard: inout Shard
    ) -> Int {
        var next = indices.lowerBound
        let table = unsafe reads[next].table
        // The table may have stopped being public since the read was forwarded.
        guard shard.store.rules(of: table).read == .open, !shard.mail.hasBacklog(to: target)
        else { return next }
        let mayWait = shard.hasLocks
        // It has no capacity until the first reply is known, so that no message is empty.
        var message = unsafe ByteWriter(shard.mail.deferBuffer, capacity: 0)
        while next < indices.upperBound, unsafe reads[next].table == table {
            let hash = unsafe reads[next].hash
            if mayWait, shard.mustWaitForLock(hash) { break }
            if !isPrefetched {
                unsafe reads[next].record = shard.store.keyspace.prefetchRecord(hash)
            }
            let key = unsafe Key(table, reads[next].name, hash: hash)
            guard
                let record = unsafe shard.store.keyspace.get(
                    key, prefetched: reads[next].record, at: shard.turn.wallMs),
                let size = unsafe shard.states[.http].templates.measure(
                    record, in: &shard.storage.store)
            else { break }
            if !message.hasCapacity(MessageParts.headBytes &+ size.total) {
                // The longest plain reply is a block.
                guard message.count == 0,
                    let begun = unsafe shard.mailbox(to: target).beginMessage(
                        Message.Kind.readReply,
                        partBytes: MessageParts.headBytes &+ BlockPool.blockBytes)
                else { break }
                message = begun
            }
            let destination = unsafe message.reservePart(
                ticket: reads[next].ticket, count: size.count)
            unsafe shard[.http].templates.write(record, size, to: destination)
            next &+= 1
        }
        if message.count > 0 { shard.mailbox(to: target).trimLastMessage(to: message.count) }
        return next
    }

    /// Takes the general path.
    @inline(never)
    private func executeAsWork(_ read: ForwardedRead, to target: Int, on shard: inout Shard) {
        guard let head = unsafe read.head?.pointee else {
            invariantBroken("a read without a message")
        }
        var work = unsafe TableWork(kind: .get, table: head.table, hash: read.hash, key: read.name)
        work.caller = head.caller
        if shard.hasLocks, unsafe shard.mustWaitForLock(read.hash) {
            return unsafe shard.queueUntilUnlocked(
                work, for: head.tenant, ticket: read.ticket, from: target)
        }
        let outcome = unsafe shard.runWork(work, for: head.tenant)
        if outcome.mustWait {
            unsafe shard.queueUntilMemoryIsFree(
                work, for: head.tenant, ticket: read.ticket, from: target)
        } else if outcome.status.isReportable {
            let refusal = unsafe shard.explainRefusal(
                outcome, of: work, to: target, ticket: read.ticket)
            unsafe shard.postOutcome(refusal, to: target, ticket: read.ticket)
        } else {
            unsafe shard.postOutcome(outcome, to: target, ticket: read.ticket)
        }
    }

    /// Adds a message's reads to the queue, and returns their new number. Each counts as a
    /// message.
    @inline(never)
    func queue(
        _ message: MessageView, after earlier: Int, on shard: inout Shard
    )
        -> Int
    {
        if shard.isLoading { shard.refreshTables() }
        let head = unsafe message.bytes.unsafeBuffer.baseAddress!.assumingMemoryBound(
            to: Message.Reads.self)
        var keys = MessageParts(of: message, after: MemoryLayout<Message.Reads>.size)
        var count = earlier
        while let key = keys.next() {
            let hash = unsafe shard.store.keyspace.hasher.hash(head.pointee.table, key.bytes)
            unsafe reads[count] = ForwardedRead(
                head: head, name: key.bytes.unsafeBuffer, table: head.pointee.table, hash: hash,
                ticket: key.ticket)
            shard.store.keyspace.prefetchBucket(hash)
            count &+= 1
        }
        shard.metrics.counters.messages &+= UInt64(truncatingIfNeeded: count &- earlier)
        return count
    }
}
