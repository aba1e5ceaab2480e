import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime
import Storage
import Wire

/// A plain read that another shard has forwarded. It refers to the message in the mailbox.
@unsafe struct ForwardedRead {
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
enum ForwardedReads {
    // MARK: On the connection's shard

    /// Answers or forwards the first `count` of `pipelinedReads`, which have the same header
    /// fields. Returns how many it has served. It stops at a read that must wait, or needs the
    /// general path.
    @inline(always)
    static func serveOrForward(
        _ connection: Connection, input bytes: UnsafePointer<UInt8>, count: Int, table: TableNumber,
        on shard: inout Shard
    ) -> Int {
        let reads = shard[.http].pipelinedReads
        let remote = unsafe assignReadsToShards(bytes, count: count, table: table, on: &shard)
        let forwarded =
            remote == 0 ? nil : forwardedCaller(connection, section: reads[0].section, on: &shard)
        var served = 0
        while served < count {
            if reads[served].shard == shard.shardIndex {
                let key = unsafe Key(
                    table, reads[served].keyBytes(in: bytes), hash: reads[served].hash)
                guard
                    let record = unsafe shard.store.keyspace.get(
                        key, prefetched: reads[served].record, at: shard.turn.wallMs),
                    let size = unsafe PlainReads.measureReply(record, on: &shard),
                    let destination = unsafe reservePlainReply(
                        connection, size: size, isFirst: served == 0, on: &shard)
                else { break }
                unsafe PlainReads.writePlainReply(record, size, to: destination, on: &shard)
                shard.metrics.counters.replies2xx &+= 1
            } else {
                guard let forwarded,
                    let ticket = shard.tryEnqueuePendingReply(connection, format: forwarded.format)
                else {
                    break
                }
                reads[served].ticket = ticket
            }
            served &+= 1
        }
        if let forwarded {
            let head = Message.Reads(
                table: table, tenant: shard.tenant(of: connection), caller: forwarded.caller)
            unsafe forwardReads(remote & lowBitMask(served), input: bytes, head: head, on: &shard)
        }
        return served
    }

    /// Finds the shards of `pipelinedReads`, and prefetches the records of this one. Returns a bit
    /// for each read of another shard's key.
    @inline(always)
    private static func assignReadsToShards(
        _ bytes: UnsafePointer<UInt8>, count: Int, table: TableNumber, on shard: inout Shard
    ) -> UInt32 {
        let reads = shard[.http].pipelinedReads
        let offset = shard.store.tables[table].slotOffset
        let shards = shard.shardCount
        // This also spares the loop the checks of its division.
        invariant(shards > 1, "reads are forwarded without other shards")
        var local: UInt32 = 0
        for index in 0..<count {
            let name = unsafe reads[index].keyBytes(in: bytes)
            let slot = unsafe Slot.forKey(name.bytes, offset: offset)
            let target = Slot.shard(ofGroup: Slot.group(of: slot), shards: shards)
            reads[index].shard = target
            guard target == shard.shardIndex else { continue }
            local |= 1 &<< UInt32(truncatingIfNeeded: index)
            let hash = unsafe shard.store.keyspace.hasher.hash(table, name.bytes)
            reads[index].hash = hash
            shard.store.keyspace.prefetchBucket(hash)
        }
        var rest = local
        while rest != 0 {
            let index = rest.trailingZeroBitCount
            rest &= rest &- 1
            reads[index].record = shard.store.keyspace.prefetchRecord(reads[index].hash)
        }
        return ~local & lowBitMask(count)
    }

    @inline(always)
    private static func lowBitMask(_ count: Int) -> UInt32 {
        (1 &<< UInt32(truncatingIfNeeded: count)) &- 1
    }

    /// What the general path needs to know, should a forwarded read take it. nil: the identity is
    /// not cached.
    @inline(always)
    private static func forwardedCaller(
        _ connection: Connection, section: HTTPHeadCache.Section, on shard: inout Shard
    ) -> (caller: Caller, format: ReplyFormat)? {
        // Reading a record without an owner needs a permission, even in an open table.
        guard
            var caller = shard[.http].callers.caller(
                for: section, nowMs: shard.turn.wallMs,
                revocationCount: shard.accounts.authenticator.revocationCount)
        else { return nil }
        if shard[.http].callers.hasLocalHeaders(section), shard.isFromSameOSUser(connection) {
            caller = caller.adding(.ownerless)
        }
        // The record may turn out to be long enough for compression.
        let accepted = unsafe shard[.http].heads.value(of: .acceptEncoding, in: section)
        let format: ReplyFormat =
            unsafe accepted.map { unsafe ReplyFormat(accepting: $0.bytes) } ?? []
        return (caller, format)
    }

    /// The address for the connection's next reply, which the caller must fill; nil: there is no
    /// space.
    @inline(always)
    private static func reservePlainReply(
        _ connection: Connection, size: PlainReads.ReplySize, isFirst: Bool, on shard: inout Shard
    ) -> UnsafeMutableRawPointer? {
        if connection.flags.contains(.defersReplies) {
            return unsafe shard.reserveDeferredReply(
                connection, count: size.count, capacity: size.total)
        }
        // Only the first reply may add a block, so that `serveInput` limits the connection's
        // output.
        guard !isFirst || shard.ensureOutputBlock(connection) else { return nil }
        var output = unsafe shard.lastBlockWriter(for: connection)
        guard output.hasCapacity(size.total) else { return nil }
        let destination = unsafe UnsafeMutableRawPointer(output.appendUninitialized(size.count))
        shard.commitToLastBlock(connection, from: output)
        return unsafe destination
    }

    /// Sends one message to each shard that has keys of the `pipelinedReads` whose bits are set.
    @inline(never)
    private static func forwardReads(
        _ mask: UInt32, input bytes: UnsafePointer<UInt8>, head: Message.Reads,
        on shard: inout Shard
    ) {
        let reads = shard[.http].pipelinedReads
        // Less than `Message.requestBytesMax`, for which `serveInput` found space in every mailbox.
        let partBytes = PlainRead.batchMax &* (MessageParts.headBytes &+ Key.bytesMax)
        var unsent = mask
        while unsent != 0 {
            let target = reads[unsent.trailingZeroBitCount].shard
            let box = shard.mailbox(to: target)
            guard var message = unsafe box.beginMessage(head, partBytes: partBytes) else {
                return refuseReads(unsent, on: &shard)
            }
            var rest = unsent
            unsent = 0
            while rest != 0 {
                let index = rest.trailingZeroBitCount
                rest &= rest &- 1
                guard reads[index].shard == target else {
                    unsent |= 1 &<< UInt32(truncatingIfNeeded: index)
                    continue
                }
                let count = reads[index].keyCount
                unsafe message.reservePart(ticket: reads[index].ticket, count: count)
                    .copyMemory(from: bytes + reads[index].key, byteCount: count)
            }
            box.trimLastMessage(to: message.count)
        }
    }

    @inline(never)
    private static func refuseReads(_ mask: UInt32, on shard: inout Shard) {
        for index in 0..<PlainRead.batchMax where mask & (1 << index) != 0 {
            shard.sendReply(
                status: .serviceUnavailable, extras: ReplyExtras(retryAfterS: 1),
                body: .error(.tooBusy), ticket: shard[.http].pipelinedReads[index].ticket)
        }
    }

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

    // MARK: On the key's shard

    /// Answers the first `count` of `forwardedReads`. All of their records are prefetched before
    /// the first one is needed.
    @inline(never)
    static func serveForwardedReads(_ count: Int, from sender: Int, on shard: inout Shard) {
        let reads = unsafe shard[.http].forwardedReads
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

    /// Answers the first of these `forwardedReads` in one message, as far as they are plain and
    /// fit. Returns the index of the first one that is left.
    @inline(always)
    private static func replyInOneMessage(
        _ indices: Range<Int>, isPrefetched: Bool, to target: Int, on shard: inout Shard
    ) -> Int {
        let reads = unsafe shard[.http].forwardedReads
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
                let size = unsafe PlainReads.measureReply(record, on: &shard)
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
            unsafe PlainReads.writePlainReply(record, size, to: destination, on: &shard)
            next &+= 1
        }
        if message.count > 0 { shard.mailbox(to: target).trimLastMessage(to: message.count) }
        return next
    }

    /// Takes the general path.
    @inline(never)
    private static func executeAsWork(_ read: ForwardedRead, to target: Int, on shard: inout Shard)
    {
        guard let head = unsafe read.head?.pointee else {
            invariantBroken("a read without a message")
        }
        var work = unsafe TableWork(kind: .get, table: head.table, hash: read.hash, key: read.name)
        work.caller = head.caller
        shard.replyMemory.tenant = head.tenant
        if shard.hasLocks, unsafe shard.mustWaitForLock(read.hash) {
            return unsafe shard.queueUntilUnlocked(work, ticket: read.ticket, from: target)
        }
        let outcome = unsafe shard.runWork(work)
        if outcome.mustWait {
            unsafe shard.queueUntilMemoryIsFree(work, ticket: read.ticket, from: target)
        } else if outcome.status.isReportable {
            let refusal = unsafe shard.explainRefusal(
                outcome, of: work, to: target, ticket: read.ticket)
            unsafe shard.postOutcome(refusal, to: target, ticket: read.ticket)
        } else {
            unsafe shard.postOutcome(outcome, to: target, ticket: read.ticket)
        }
    }

    /// Adds a message's reads to `forwardedReads`, and returns their new number. Each counts as a
    /// message.
    @inline(never)
    static func queueForwardedReads(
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
            unsafe shard[.http].forwardedReads[count] = ForwardedRead(
                head: head, name: key.bytes.unsafeBuffer, table: head.pointee.table, hash: hash,
                ticket: key.ticket)
            shard.store.keyspace.prefetchBucket(hash)
            count &+= 1
        }
        shard.metrics.counters.messages &+= UInt64(truncatingIfNeeded: count &- earlier)
        return count
    }
}
