import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime
import Storage
import Wire

/// A read in a pipeline that was parsed and not yet answered: its position in the input.
struct PlainRead: BitwiseCopyable {
    /// How many reads are parsed before the first one is answered.
    static let batchMax = 16

    fileprivate(set) var key = 0
    fileprivate(set) var keyCount = 0
    fileprivate(set) var end = 0
    fileprivate(set) var hash: UInt64 = 0
    /// The part of the request's head from the HTTP version on.
    fileprivate(set) var section = HTTPHeadCache.Section.none
    fileprivate(set) var record = PrefetchedRecord.none
    /// The shard that owns the key. Set only on a node with several shards.
    fileprivate(set) var shard = 0
    /// Set only for a key of another shard, which has no `hash` and no `record` here.
    fileprivate(set) var ticket: UInt64 = 0

    @inline(always)
    func keyBytes(in input: UnsafePointer<UInt8>) -> UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: input + key, count: keyCount)
    }
}

/// The plain reads of a connection that are parsed and not yet answered. Their records are prefetched
/// into the processor's cache together, and those of other shards are forwarded (`ForwardedReads`).
struct PipelinedReads {
    enum Path { case onlyShard, acrossShards, privateSpace }

    let reads = ImmortalArray(count: PlainRead.batchMax) { _ in PlainRead() }

    /// Parses the next reads, and returns how many they are. `keyOffset` is where the key of the next
    /// request begins; 0 if it is no plain read. `path` is a constant, so each gets a loop of its own.
    @inline(always)
    func parse(
        _ path: Path, of connection: Connection, input bytes: UnsafePointer<UInt8>, from start: Int,
        count: Int, keyOffset: inout Int, countMax: Int, table: TableNumber, on shard: inout Shard
    ) -> Int {
        var parsed = 0
        var offset = start
        while keyOffset > 0, parsed < PlainRead.batchMax, parsed < countMax {
            let raw = unsafe UnsafeRawBufferPointer(start: bytes + offset, count: count &- offset)
            guard
                let (keyEnd, headEnd, section) = unsafe shard[.http].heads.cache
                    .parsePlainGetFromCache(
                        raw.bytes, keyOffset: keyOffset, connection: connection.number,
                        limits: shard.settings.limits),
                keyEnd > keyOffset, keyEnd &- keyOffset <= Key.bytesMax,
                // Reads that travel or are counted together have one sender.
                path == .onlyShard || parsed == 0 || section == reads[0].section
            else { break }
            // Field by field, because copying the whole struct would be a call.
            let index = parsed
            reads[index].key = offset &+ keyOffset
            reads[index].keyCount = keyEnd &- keyOffset
            reads[index].end = offset &+ headEnd
            reads[index].section = section
            parsed &+= 1
            if path == .onlyShard {
                let name = unsafe UnsafeRawBufferPointer(rebasing: raw[keyOffset..<keyEnd])
                let hash = unsafe shard.store.keyspace.hasher.hash(table, name.bytes)
                reads[index].hash = hash
                // The shard has already prefetched the first request of the turn.
                if parsed > 1 { shard.store.keyspace.prefetchBucket(hash) }
            }
            offset &+= headEnd
            keyOffset =
                unsafe path == .privateSpace
                ? PlainPrivateReads.keyOffsetOfGet(in: bytes + offset, count: count &- offset)
                : shard[.http].tableCache.keyOffsetOfGet(in: bytes + offset, count: count &- offset)
        }
        return parsed
    }

    @inline(always)
    func prefetchRecords(count: Int, in store: inout Store) {
        for index in 0..<count {
            reads[index].record = store.keyspace.prefetchRecord(reads[index].hash)
        }
    }

    // MARK: With several shards

    /// Answers or forwards the first `count` reads, which have the same header
    /// fields. Returns how many it has served. It stops at a read that must wait, or needs the
    /// general path.
    @inline(always)
    func serveOrForward(
        _ connection: Connection, input bytes: UnsafePointer<UInt8>, count: Int, table: TableNumber,
        on shard: inout Shard
    ) -> Int {
        let remote = unsafe assignToShards(
            bytes, count: count, table: table, own: shard.shardIndex, of: shard.shardCount,
            in: &shard.store)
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
                    let size = unsafe shard.states[.http].templates.measure(
                        record, in: &shard.storage.store),
                    let destination = unsafe reservePlainReply(
                        connection, size: size, isFirst: served == 0, on: &shard)
                else { break }
                unsafe shard[.http].templates.write(record, size, to: destination)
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

    /// Finds the shards of the reads, and prefetches the records of this one. Returns a bit
    /// for each read of another shard's key.
    @inline(always)
    private func assignToShards(
        _ bytes: UnsafePointer<UInt8>, count: Int, table: TableNumber, own: Int, of shards: Int,
        in store: inout Store
    ) -> UInt32 {
        let offset = store.tables[table].slotOffset
        // This also spares the loop the checks of its division.
        invariant(shards > 1, "reads are forwarded without other shards")
        var local: UInt32 = 0
        for index in 0..<count {
            let name = unsafe reads[index].keyBytes(in: bytes)
            let slot = unsafe Slot.forKey(name.bytes, offset: offset)
            let target = Slot.shard(ofGroup: Slot.group(of: slot), shards: shards)
            reads[index].shard = target
            guard target == own else { continue }
            local |= 1 &<< UInt32(truncatingIfNeeded: index)
            let hash = unsafe store.keyspace.hasher.hash(table, name.bytes)
            reads[index].hash = hash
            store.keyspace.prefetchBucket(hash)
        }
        var rest = local
        while rest != 0 {
            let index = rest.trailingZeroBitCount
            rest &= rest &- 1
            reads[index].record = store.keyspace.prefetchRecord(reads[index].hash)
        }
        return ~local & lowBitMask(count)
    }

    @inline(always)
    private func lowBitMask(_ count: Int) -> UInt32 {
        (1 &<< UInt32(truncatingIfNeeded: count)) &- 1
    }

    /// What the general path needs to know, should a forwarded read take it. nil: the identity is
    /// not cached.
    @inline(always)
    private func forwardedCaller(
        _ connection: Connection, section: HTTPHeadCache.Section, on shard: inout Shard
    ) -> (caller: Caller, format: ReplyFormat)? {
        // Reading a record without an owner needs a permission, even in an open table.
        guard var caller = Authorization.cachedCaller(of: section, on: &shard) else { return nil }
        if shard[.http].callers.hasLocalHeaders(section), shard.isFromSameOSUser(connection) {
            caller = caller.adding(.ownerless)
        }
        // The record may turn out to be long enough for compression.
        let accepted = unsafe shard[.http].heads.cache.value(of: .acceptEncoding, in: section)
        let format: ReplyFormat =
            unsafe accepted.map { unsafe ReplyFormat(accepting: $0.bytes) } ?? []
        return (caller, format)
    }

    /// The address for the connection's next reply, which the caller must fill; nil: there is no
    /// space.
    @inline(always)
    private func reservePlainReply(
        _ connection: Connection, size: ReplyTemplates.Size, isFirst: Bool, on shard: inout Shard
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

    /// Sends one message to each shard that has keys of the reads whose bits are set.
    @inline(never)
    private func forwardReads(
        _ mask: UInt32, input bytes: UnsafePointer<UInt8>, head: Message.Reads,
        on shard: inout Shard
    ) {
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
    private func refuseReads(_ mask: UInt32, on shard: inout Shard) {
        for index in 0..<PlainRead.batchMax where mask & (1 << index) != 0 {
            shard.sendReply(
                status: .serviceUnavailable, extras: ReplyExtras(retryAfterS: 1),
                body: .error(.tooBusy), ticket: reads[index].ticket)
        }
    }
}
