import Monitoring
import Safety
import Storage
import Buffers
import Machine
import Wire

/// Replies on their way out: collected in a chain of blocks, and sent one block at a time. A part
/// that is too long for a block has a link in the chain, and its bytes are elsewhere
/// (`Shard+LongOutput`).
///
/// A reply may be added to the block that is being sent, because the length of a send is fixed when
/// it begins. The block returns to the pool when all of it has been sent.
extension Shard {
    /// Whether a reply of `ShardSettings.replyRoomBytes` can be written now.
    mutating func hasReplyRoom(_ line: Line) -> Bool {
        if line.flags.contains(.defersReplies) {
            return mail.pending.hasFree
        }
        return hasBlockRoom(line)
    }

    /// Whether the output blocks have room for a reply that is written at once.
    mutating func hasBlockRoom(_ line: Line) -> Bool {
        lastBlockHasRoom(line) || mayTakeBlock(line)
    }

    /// The pool's reserve is for lines that have no block yet. One HTTP/2 client can open a thousand
    /// streams, so streams may use only half of the reserve.
    @inline(__always)
    private func mayTakeBlock(_ line: Line) -> Bool {
        if !transport.pool.isExhausted { return true }
        guard line.blockCount == 0 else { return false }
        return transport.hasSocket(line)
            ? transport.pool.canTake(mayUseReserve: true) : transport.pool.hasHalfItsReserve
    }

    @inline(__always)
    private mutating func lastBlockHasRoom(
        _ line: Line, for bytes: Int = ShardSettings.replyRoomBytes
    ) -> Bool {
        let last = line.lastBlock
        return last != Connection.noBlock
            && BlockPool.blockBytes - Int(transport.pool[link: last].end) >= bytes
    }

    private mutating func addBlock(_ line: Line) -> Bool {
        guard mayTakeBlock(line), let block = transport.pool.take(mayUseReserve: true) else {
            return false
        }
        let start = BlockPool.firstByte(of: block)
        transport.pool[link: block] = BlockPool.Link(
            next: Connection.noBlock, start: start, end: start)
        chain(line, block, weight: 1)
        return true
    }

    /// Puts a link at the end of a connection's output.
    @inline(__always)
    mutating func chain(_ line: Line, _ link: UInt32, weight: UInt32) {
        if line.lastBlock == Connection.noBlock {
            line.firstBlock = link
        } else {
            transport.pool[link: line.lastBlock].next = link
        }
        line.lastBlock = link
        line.blockCount &+= weight
    }

    /// A writer with room for a reply: the rest of the last block, or a new block. The caller must
    /// write and commit, because a block without bytes would be sent as it is.
    ///
    /// If earlier requests of the connection still wait for their answers, the writer uses a buffer
    /// of the shard, and `commit` keeps the reply until its turn comes.
    @unsafe @_lifetime(immortal)
    mutating func writer(_ line: Line) -> ByteWriter {
        if line.flags.contains(.defersReplies) {
            return unsafe ByteWriter(mail.deferBuffer, capacity: BlockPool.blockBytes)
        }
        if !lastBlockHasRoom(line) {
            let added = addBlock(line)
            invariant(added, "a reply was begun without room for it")
        }
        return unsafe restOfLastBlock(line)
    }

    @inline(always)
    @unsafe @_lifetime(immortal)
    mutating func restOfLastBlock(_ line: Line) -> ByteWriter {
        let last = line.lastBlock
        let end = Int(transport.pool[link: last].end)
        return unsafe ByteWriter(
            transport.pool.bytes(of: last) + end, capacity: BlockPool.blockBytes - end)
    }

    /// Adds what was written to the reply.
    @inline(__always)
    mutating func commit(_ line: Line, _ writer: ByteWriter) {
        if line.flags.contains(.defersReplies) {
            return deferReply(line, writer.bytes())
        }
        commitToLastBlock(line, writer)
    }

    /// Copies replies that are next in order to the output. False: they need `append`, or must wait.
    @inline(always)
    mutating func copyToLastBlock(_ line: Line, _ bytes: RawSpan) -> Bool {
        guard bytes.count > 0, line.blockCount < ShardSettings.outputBlocksMax,
            lastBlockHasRoom(line, for: bytes.count) || addFirstBlock(line, for: bytes.count)
        else { return false }
        var writer = unsafe restOfLastBlock(line)
        writer.write(bytes)
        commitToLastBlock(line, writer)
        return true
    }

    /// Begins the output of a connection that has none, if a reply of this size is sure to fit.
    private mutating func addFirstBlock(_ line: Line, for bytes: Int) -> Bool {
        line.lastBlock == Connection.noBlock && bytes <= ShardSettings.replyRoomBytes
            && addBlock(line)
    }

    @inline(always)
    mutating func commitToLastBlock(_ line: Line, _ writer: ByteWriter) {
        transport.pool[link: line.lastBlock].end &+= UInt32(truncatingIfNeeded: writer.count)
        makeDirty(line)
    }

    mutating func makeDirty(_ line: Line) {
        guard !line.flags.contains(.dirty) else { return }
        line.flags.insert(.dirty)
        transport.dirty.append(line.number)
    }

    /// Copies bytes to the output, into as many blocks as necessary. Long output gets a separate
    /// allocation. False: there is no memory, and the reply can't be completed.
    ///
    /// `isNeeded`: allocate even beyond the limit, because memory was checked before the reply
    /// began.
    mutating func append(
        _ line: Line, _ bytes: RawSpan, isNeeded: Bool = false
    ) -> Bool {
        if line.flags.contains(.defersReplies) {
            deferReply(line, bytes)
            return true
        }
        if bytes.count > ReplyMemory.copiedBytesMax {
            return appendCopy(line, bytes, isNeeded)
        }
        var at = 0
        while at < bytes.count {
            guard lastBlockHasRoom(line, for: 1) || addBlock(line) else {
                return appendCopy(
                    line, bytes.extracting(droppingFirst: at), isNeeded)
            }
            var writer = unsafe restOfLastBlock(line)
            let count = min(writer.remaining, bytes.count - at)
            writer.write(bytes.extracting(at..<at + count))
            commit(line, writer)
            at += count
        }
        return true
    }

    /// Sends what this turn has produced for each connection, after the commit point.
    mutating func flushDirty() {
        let isDue = uncork()
        // Output that is produced during this flush waits for the next one.
        var turns = transport.dirty.count
        while turns > 0, let index = transport.dirty.popFirst() {
            turns -= 1
            store.continueSync()
            let line = transport.line(index)
            line.flags.remove(.dirty)
            if !isDue, mayWaitForOthers(line) {
                cork(line)
            } else {
                flush(line)
            }
        }
    }

    /// Starts the next send, unless one is in flight.
    ///
    /// When everything is sent, further output follows only in the next turn, so that a fast reader
    /// can't starve other clients. For the same reason a long reply is sent in slices: writing a
    /// megabyte to each of a thousand sockets would make a turn last seconds.
    mutating func flush(_ line: Line) {
        if case .events(let number) = line.stream {
            return flushStream(line, number)
        }
        var share = settings.turnBytesMax
        if line.isGreedy { share /= ShardSettings.greedyPart }
        while line.state == .open,
            !line.flags.contains(.sendInFlight),
            line.firstBlock != Connection.noBlock
        {
            if mustWaitToCompress(line.firstBlock) { return makeDirty(line) }
            guard sendBlock(line) else { return }
            if line.firstBlock == Connection.noBlock {
                return outputLeft(line)
            }
            share &-= Int32(truncatingIfNeeded: line.sendCount)
            if share <= 0 { return makeDirty(line) }
        }
    }

    /// Sends the first block. True: the send completed at once. False: it is in flight, or waits
    /// for the link.
    mutating func sendBlock(_ line: Line) -> Bool {
        let block = line.firstBlock
        let hasLeft: Bool
        if Int(block) < transport.pool.capacity {
            let link = transport.pool[link: block]
            let count = link.end &- link.start
            guard admitSend(line, count: count) else { return false }
            hasLeft = unsafe transport.sendBytes(
                line, UnsafePointer(transport.pool.bytes(of: block) + Int(link.start)),
                count: Int(line.sendCount))
        } else {
            let (bytes, count) = unsafe nextBytes(ofLong: block)
            guard admitSend(line, count: count) else { return false }
            hasLeft = unsafe transport.sendBytes(line, bytes, count: Int(line.sendCount))
        }
        if hasLeft {
            dropSent(line)
        } else {
            line.flags.insert(.sendInFlight)
            setDeadline(line, .send, after: ShardSettings.sendStallMs)
        }
        return hasLeft
    }

    mutating func sent(_ line: Line, result: Int32) {
        line.flags.remove(.sendInFlight)
        guard line.state == .open else { return }
        if result < 0 { return close(line) }
        if case .events(let number) = line.stream {
            return streamSent(line, number)
        }
        dropSent(line)
        if line.firstBlock != Connection.noBlock {
            // Do not send at once: the next output may be the reply to a write of this turn, which
            // must wait for the commit point.
            makeDirty(line)
            // A part of the chain is sent, so the next requests may be answered.
            if line.input.count > 0 || line.phase == .streaming
                || line.flags.contains(.defersReplies)
            {
                outputLeft(line)
            }
        } else {
            outputLeft(line)
        }
    }

    /// There is room for more output: produces it, or serves the requests that waited for room.
    mutating func outputLeft(_ line: Line) {
        if line.flags.contains(.defersReplies) { sendReady(line) }
        if case .http2 = line.session { transport.awaitFrames(of: line.number) }
        if line.phase == .streaming || http.listingID(of: line) != nil {
            produce(line)
        }
        if line.input.count > 0 {
            advance(line)
        } else {
            settle(line)
        }
    }

    mutating func dropSent(_ line: Line) {
        let block = line.firstBlock
        transport.pool[link: block].start &+= line.sendCount
        let link = transport.pool[link: block]
        metrics.counters.sentBytes &+= UInt64(line.sendCount)
        if link.start < link.end { return }
        if Int(block) >= transport.pool.capacity, continues(block) { return }
        line.firstBlock = link.next
        if link.next == Connection.noBlock {
            line.lastBlock = Connection.noBlock
        }
        line.blockCount &-= drop(block)
    }

    mutating func releaseOutput(_ line: Line) {
        var block = line.firstBlock
        while block != Connection.noBlock {
            let next = transport.pool[link: block].next
            _ = drop(block)
            block = next
        }
        line.firstBlock = Connection.noBlock
        line.lastBlock = Connection.noBlock
        line.blockCount = 0
    }

    // MARK: Short replies that wait for the next ones

    /// Whether to delay a short output because later replies of the pipeline are still on other
    /// shards. Then one send carries them all. The delay is a millisecond or two at most.
    private mutating func mayWaitForOthers(_ line: Line) -> Bool {
        guard line.flags.contains(.defersReplies),
            !line.flags.contains(.sendInFlight),
            line.blockCount == 1
        else { return false }
        let link = transport.pool[link: line.firstBlock]
        return link.end &- link.start <= ShardSettings.corkedBytesMax
    }

    private mutating func cork(_ line: Line) {
        guard !line.flags.contains(.corked) else { return }
        line.flags.insert(.corked)
        transport.corked.append(line.number)
        if transport.corkDueMs == nil { transport.corkDueMs = turn.nowMs + ShardSettings.corkedMs }
    }

    /// Whether the waiting time is over. If so, all waiting replies are marked to be sent.
    private mutating func uncork() -> Bool {
        guard let due = transport.corkDueMs, turn.nowMs >= due else { return false }
        transport.corkDueMs = nil
        while let index = transport.corked.popFirst() {
            let line = transport.line(index)
            line.flags.remove(.corked)
            if line.state == .open,
                line.firstBlock != Connection.noBlock
            {
                makeDirty(line)
            }
        }
        return true
    }
}
