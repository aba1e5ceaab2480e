import Buffers
public import Machine
import Monitoring
import Pools
import Safety
import Storage
public import Wire

/// Replies on their way out: collected in a chain of blocks, and sent one block at a time. A part
/// that is too long for a block has a link in the chain, and its bytes are elsewhere
/// (`Shard+LongOutput`).
///
/// A reply may be added to the block that is being sent, because the length of a send is fixed when
/// it begins. The block returns to the pool when all of it has been sent.
///
/// Writing never needs a free block: without one, the bytes get client memory of their own size.
extension Shard {
    /// Whether a reply would find a block, or needs none yet. Work that can wait does not begin
    /// otherwise. That bounds the replies without a block to the work that is in progress.
    @inline(__always)
    public mutating func hasReplyCapacity(_ connection: Connection) -> Bool {
        connection.flags.contains(.defersReplies) || hasBlockCapacity(connection)
    }

    /// Whether the output blocks have space for a reply that is written at once.
    @inline(__always)
    package mutating func hasBlockCapacity(_ connection: Connection) -> Bool {
        lastBlockHasCapacity(connection) || mayAcquireOutputBlock(connection)
    }

    /// Whether only the reserve of the output blocks is left, so that a copy might be refused.
    public var isShortOfBlocks: Bool { transport.pool.isExhausted }

    /// The pool's reserve is for connections that have no block yet. One HTTP/2 client can open a thousand
    /// streams, so streams may use only half of the reserve.
    @inline(__always)
    private func mayAcquireOutputBlock(_ connection: Connection) -> Bool {
        if !transport.pool.isExhausted { return true }
        guard connection.blockCount == 0 else { return false }
        return transport.hasSocket(connection)
            ? transport.pool.canAllocate(mayUseReserve: true) : transport.pool.hasHalfReserveFree
    }

    @inlinable @inline(__always)
    package mutating func lastBlockHasCapacity(
        _ connection: Connection, for bytes: Int = ShardSettings.replyReserveBytes
    ) -> Bool {
        let last = connection.lastBlock
        return last != ConnectionSlot.noBlock
            && BlockPool.blockBytes - Int(transport.pool[link: last].end) >= bytes
    }

    @inline(always)
    private mutating func addOutputBlock(_ connection: Connection) -> Bool {
        guard mayAcquireOutputBlock(connection),
            let block = transport.pool.allocate(mayUseReserve: true)
        else {
            return false
        }
        let start = BlockPool.dataOffset(of: block)
        transport.pool[link: block] = BlockPool.Link(
            next: ConnectionSlot.noBlock, start: start, end: start)
        appendOutputLink(connection, link: block, weight: 1)
        return true
    }

    /// Puts a link at the end of a connection's output.
    @inline(__always)
    mutating func appendOutputLink(_ connection: Connection, link: UInt32, weight: UInt32) {
        if connection.lastBlock == ConnectionSlot.noBlock {
            connection.firstBlock = link
        } else {
            transport.pool[link: connection.lastBlock].next = link
        }
        connection.lastBlock = link
        connection.blockCount &+= weight
    }

    /// Ensures that the last block has space for a reply. False: that needs a new block, and none
    /// is free. The caller must write and commit, because a block without bytes would be sent as it
    /// is.
    @inline(__always)
    package mutating func ensureOutputBlock(_ connection: Connection) -> Bool {
        lastBlockHasCapacity(connection) || addOutputBlock(connection)
    }

    /// A writer with at least `ShardSettings.replyReserveBytes`. The caller must write and commit
    /// before any other output is made.
    ///
    /// Usually it writes into the last block. If no block is free, or earlier requests still wait
    /// for their replies, it uses a buffer of the shard, and `commitOutput` makes a copy.
    @unsafe @_lifetime(immortal)
    package mutating func outputWriter(for connection: Connection) -> ByteWriter {
        let isDeferred = connection.flags.contains(.defersReplies)
        if !isDeferred, ensureOutputBlock(connection) {
            return unsafe lastBlockWriter(for: connection)
        }
        // Client memory can't refuse the copy, so a longer body has to ask for itself.
        let capacity = isDeferred ? BlockPool.blockBytes : ShardSettings.replyReserveBytes
        return unsafe ByteWriter(mail.deferBuffer, capacity: capacity)
    }

    /// Adds what `write` writes to the output. It has at least `ShardSettings.replyReserveBytes`.
    public mutating func writeOutput(to connection: Connection, _ write: (inout ByteWriter) -> Void)
    {
        var writer = unsafe outputWriter(for: connection)
        write(&writer)
        commitOutput(connection, from: writer)
    }

    @inline(__always)
    @unsafe @_lifetime(immortal)
    package mutating func lastBlockWriter(for connection: Connection) -> ByteWriter {
        let last = connection.lastBlock
        let end = Int(transport.pool[link: last].end)
        return unsafe ByteWriter(
            transport.pool.address(of: last) + end, capacity: BlockPool.blockBytes - end)
    }

    /// Adds what was written to the reply.
    @inlinable @inline(__always)
    public mutating func commitOutput(_ connection: Connection, from writer: ByteWriter) {
        if connection.flags.contains(.defersReplies) || !lastBlockHasCapacity(connection) {
            return commitOutputCopy(connection, writer.bytes())
        }
        commitToLastBlock(connection, from: writer)
    }

    @usableFromInline @inline(never)
    mutating func commitOutputCopy(_ connection: Connection, _ bytes: RawSpan) {
        if connection.flags.contains(.defersReplies) { return deferReply(connection, bytes) }
        if !appendOutput(connection, bytes, isNeeded: true) {
            disconnect(connection, becauseExhausted: .replyBlocks)
        }
    }

    /// Copies replies that are next in order to the output. False: they need `appendOutput`, or
    /// must wait.
    @inline(always)
    mutating func copyToLastBlock(_ connection: Connection, _ bytes: RawSpan) -> Bool {
        guard bytes.count > 0, connection.blockCount < ShardSettings.outputBlocksMax,
            lastBlockHasCapacity(connection, for: bytes.count)
                || addFirstOutputBlock(connection, for: bytes.count)
        else { return false }
        var writer = unsafe lastBlockWriter(for: connection)
        writer.write(bytes)
        commitToLastBlock(connection, from: writer)
        return true
    }

    /// Begins the output of a connection that has none, if a reply of this size is sure to fit.
    private mutating func addFirstOutputBlock(_ connection: Connection, for bytes: Int) -> Bool {
        connection.lastBlock == ConnectionSlot.noBlock && bytes <= ShardSettings.replyReserveBytes
            && addOutputBlock(connection)
    }

    @inlinable @inline(__always)
    package mutating func commitToLastBlock(_ connection: Connection, from writer: ByteWriter) {
        transport.pool[link: connection.lastBlock].end &+= UInt32(truncatingIfNeeded: writer.count)
        scheduleFlush(connection)
    }

    @inlinable
    package mutating func scheduleFlush(_ connection: Connection) {
        transport.scheduleFlush(connection)
    }

    /// Copies bytes to the output, into as many blocks as necessary. Long output gets a separate
    /// allocation. False: there is no memory, and the reply can't be completed.
    ///
    /// `isNeeded`: allocate even beyond the limit, because memory was checked before the reply
    /// began.
    public mutating func appendOutput(
        _ connection: Connection, _ bytes: RawSpan, isNeeded: Bool = false
    ) -> Bool {
        if connection.flags.contains(.defersReplies) {
            deferReply(connection, bytes)
            return true
        }
        if bytes.count > ReplyMemory.copiedBytesMax {
            return appendOutputCopy(connection, bytes: bytes, isNeeded: isNeeded)
        }
        var offset = 0
        while offset < bytes.count {
            guard lastBlockHasCapacity(connection, for: 1) || addOutputBlock(connection) else {
                // A short remainder is not worth the loss of a connection.
                let rest = bytes.extracting(droppingFirst: offset)
                return appendOutputCopy(
                    connection, bytes: rest,
                    isNeeded: isNeeded || rest.count <= ShardSettings.replyReserveBytes)
            }
            var writer = unsafe lastBlockWriter(for: connection)
            let count = min(writer.remaining, bytes.count - offset)
            writer.write(bytes.extracting(offset..<offset + count))
            commitToLastBlock(connection, from: writer)
            offset += count
        }
        return true
    }

    /// Sends what this turn has produced for each connection, after the commit point.
    mutating func flushDirtyConnections() {
        let isDue = uncorkIfDue()
        // Output that is produced during this flush waits for the next one.
        var turns = transport.dirty.count
        while turns > 0, let connection = transport.dirty.popFirst() {
            turns -= 1
            store.startNextSyncIfNeeded()
            if !isDue, shouldCork(connection) {
                transport.corked.append(connection, atMs: turn.nowMs)
            } else {
                flushOutput(connection)
            }
        }
    }

    /// Sends this turn's frames. Runs after the connections of the streams were flushed.
    mutating func flushPendingFrames() {
        var turns = transport.awaitingFrames.count
        while turns > 0, let connection = transport.awaitingFrames.popFirst() {
            turns -= 1
            if let flow = transport.flow(of: connection) {
                flushProxiedSession(connection, flow: flow)
                continue
            }
            guard connection.state == .open, case .http2(let session) = connection.session else {
                continue
            }
            unsafe requestServer.produceFrames(of: session, for: connection, on: &self)
            flushOutput(connection)
            chargeSessionAfterOutput(connection)
        }
    }

    /// Starts the next send, unless one is in flight.
    ///
    /// When everything is sent, further output follows only in the next turn, so that a fast reader
    /// can't starve other clients. For the same reason a long reply is sent in slices: writing a
    /// megabyte to each of a thousand sockets would make a turn last seconds.
    mutating func flushOutput(_ connection: Connection) {
        if case .events(let number) = connection.stream {
            return streamServer.flush(number, to: connection, on: &self)
        }
        if turn.isPaused, isNextSendBulkOutput(of: connection) {
            return postponeConnection(connection, as: .bulk)
        }
        var share = settings.turnBytesMax
        if connection.isGreedy { share /= ShardSettings.greedyDivisor }
        while connection.state == .open,
            !connection.flags.contains(.sendInFlight),
            connection.firstBlock != ConnectionSlot.noBlock
        {
            if mustWaitToCompress(connection.firstBlock) { return scheduleFlush(connection) }
            guard sendFirstBlock(connection) else { return }
            if connection.firstBlock == ConnectionSlot.noBlock {
                return resumeAfterOutputDrained(connection)
            }
            share &-= Int32(truncatingIfNeeded: connection.sendCount)
            if share <= 0 { return scheduleFlush(connection) }
        }
    }

    /// Whether the connection's next send is bulk work: a part of a long reply. A subscriber's
    /// messages are not, because it would fall behind on them.
    @inline(__always)
    package mutating func isNextSendBulkOutput(of connection: Connection) -> Bool {
        guard connection.blockCount >= ShardSettings.streamBlocksMax,
            !connection.flags.contains(.sendInFlight)
        else { return false }
        switch connection.session {
        case .http, .handler: return true
        case .resp: return !hasChannelSubscriptions(connection)
        case .unknown, .http2: return false
        }
    }

    /// Copies bytes behind the output, if that is one block with space for them.
    /// Under `--bandwidth` a reply must not carry what waits for its turn on the link.
    package mutating func addToNextSend(_ bytes: RawSpan, of connection: Connection) -> Bool {
        let block = connection.firstBlock
        return block == connection.lastBlock && Int(block) < transport.pool.capacity
            && !connection.isPaced && copyToLastBlock(connection, bytes)
    }

    /// Sends the first block. True: the send completed at once. False: it is in flight, or waits
    /// for the link.
    package mutating func sendFirstBlock(_ connection: Connection) -> Bool {
        let block = connection.firstBlock
        let isSent: Bool
        if Int(block) < transport.pool.capacity {
            let link = transport.pool[link: block]
            let count = link.end &- link.start
            guard admitSend(connection, count: count) else { return false }
            isSent = unsafe transport.sendBytes(
                connection, UnsafePointer(transport.pool.address(of: block) + Int(link.start)),
                count: Int(connection.sendCount))
        } else {
            let (bytes, count) = unsafe nextBytes(ofLongPart: block, in: connection)
            guard admitSend(connection, count: count) else { return false }
            isSent = unsafe transport.sendBytes(
                connection, bytes, count: Int(connection.sendCount))
        }
        if isSent {
            releaseSentOutput(connection)
        } else {
            didBeginSend(on: connection)
            setDeadline(connection, .send, after: ShardSettings.sendStallMs)
        }
        return isSent
    }

    /// Call when `Transport.sendBytes` has not completed at once. `didSend` will follow.
    @inline(__always)
    package mutating func didBeginSend(on connection: Connection) {
        connection.didBeginSend()
        chargeSessionAfterOutput(connection)
    }

    package mutating func didSend(on connection: Connection, result: Int32) {
        connection.didCompleteSend()
        guard connection.state == .open else { return }
        if result < 0 { return close(connection) }
        if case .events(let number) = connection.stream {
            return streamServer.didSend(number, to: connection, on: &self)
        }
        releaseSentOutput(connection)
        if connection.firstBlock != ConnectionSlot.noBlock {
            // Do not send at once: the next output may be the reply to a write of this turn, which
            // must wait for the commit point.
            scheduleFlush(connection)
            // A part of the chain is sent, so the next requests may be answered.
            if connection.input.count > 0 || connection.phase == .streaming
                || connection.flags.contains(.defersReplies)
            {
                resumeAfterOutputDrained(connection)
            }
        } else {
            resumeAfterOutputDrained(connection)
        }
    }

    /// There is space for more output: produces it, or serves the requests that waited for space.
    package mutating func resumeAfterOutputDrained(_ connection: Connection) {
        if connection.flags.contains(.defersReplies) { sendReadyReplies(connection) }
        if case .http2 = connection.session { transport.scheduleFrameFlush(of: connection.number) }
        if connection.phase == .streaming || listingID(of: connection) != nil {
            produceStreamedOutput(connection)
        }
        if connection.input.count > 0 {
            serveBufferedInput(connection)
        } else {
            updateState(of: connection)
        }
    }

    @inline(never)
    private mutating func produceStreamedOutput(_ connection: Connection) {
        if connection.isEventStream || turn.isBusy && postponeOutputIfNeeded(of: connection) {
            return
        }
        beginTimedStep()
        requestServer.produceOutput(for: connection, on: &self)
        endTimedStep(of: connection, addingNs: Self.socketNs)
    }

    package mutating func releaseSentOutput(_ connection: Connection) {
        let block = connection.firstBlock
        transport.pool[link: block].start &+= connection.sendCount
        let link = transport.pool[link: block]
        metrics.counters.sentBytes &+= UInt64(connection.sendCount)
        if link.start < link.end { return }
        if Int(block) >= transport.pool.capacity, longPartHasMore(block) { return }
        connection.firstBlock = link.next
        if link.next == ConnectionSlot.noBlock {
            connection.lastBlock = ConnectionSlot.noBlock
        }
        connection.blockCount &-= releaseOutputLink(block)
    }

    mutating func releaseOutput(_ connection: Connection) {
        var block = connection.firstBlock
        while block != ConnectionSlot.noBlock {
            let next = transport.pool[link: block].next
            _ = releaseOutputLink(block)
            block = next
        }
        connection.firstBlock = ConnectionSlot.noBlock
        connection.lastBlock = ConnectionSlot.noBlock
        connection.blockCount = 0
    }

    // MARK: Short replies that wait for the next ones

    /// Whether to delay a short output because later replies of the pipeline are still on other
    /// shards. Then one send carries them all. The delay is a millisecond or two at most.
    private mutating func shouldCork(_ connection: Connection) -> Bool {
        guard connection.flags.contains(.defersReplies),
            !connection.flags.contains(.sendInFlight),
            connection.blockCount == 1
        else { return false }
        let link = transport.pool[link: connection.firstBlock]
        return link.end &- link.start <= ShardSettings.corkedBytesMax
    }

    /// Whether the waiting time is over. If so, all waiting replies are marked to be sent.
    private mutating func uncorkIfDue() -> Bool {
        guard transport.corked.isDue(atMs: turn.nowMs) else { return false }
        while let connection = transport.corked.popFirst() {
            if connection.state == .open, connection.firstBlock != ConnectionSlot.noBlock {
                scheduleFlush(connection)
            }
        }
        return true
    }
}
