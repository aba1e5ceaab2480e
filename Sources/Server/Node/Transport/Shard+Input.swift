import Buffers
import Machine
import Pools
import Safety
import Wire

/// Passes bytes from the driver to the protocol, and keeps what is not parsed yet.
///
/// Requests are parsed directly in the driver's receive buffer. Only what is left over (half a
/// request, or more than the connection's share of a turn) is copied into memory of the
/// connection's own.
extension Shard {
    mutating func received(_ line: Line, buffer: UInt16, count: Int) {
        let start = unsafe transport.driver.bytes(ofBuffer: buffer)
        let bytes = unsafe UnsafeRawBufferPointer(start: start, count: count).bytes
        if let layer = line.layer {
            receivedSecured(line, layer, bytes)
        } else {
            received(line, bytes)
        }
        transport.driver.recycle(buffer)
    }

    /// Passes bytes from the socket, TLS or HTTP/2 to the protocol.
    @inline(__always)
    mutating func received(_ line: Line, _ bytes: RawSpan) {
        let count = bytes.count
        switch line.state {
        case .open:
            if line.isEventStream {
                // A stream takes no requests, so what its client sends is discarded.
                discard(count, of: line)
            } else if line.input.count == 0, mayServe(line) {
                let used = serve(line, bytes)
                if used == count, isOnlySending(line) { return }
                if used < count { keep(line, bytes.extracting(droppingFirst: used)) }
                settle(line)
            } else {
                keep(line, bytes)
                advance(line)
            }
        case .lingering: discard(count, of: line)
        case .free, .closing: break
        }
    }

    /// A connection that serves no more requests gets no new share, so its excess adds up.
    @inline(never)
    private mutating func discard(_ count: Int, of line: Line) {
        line.turnBytes = min(line.turnBytes, 0) &- Int32(truncatingIfNeeded: count)
        guard line.state == .lingering, !line.flags.contains(.refused), !acceptsNoMoreRequests
        else {
            if line.turnBytes < -ShardSettings.lingerBytesMax { close(line) }
            return
        }
        // Many clients read a refusal only after they have sent their whole body.
        let total = -Int(line.turnBytes)
        let allowed = Int(settings.limits.bodyBytesMax)
        if total > allowed + ShardSettings.refusedBodyBytesMax { return close(line) }
        if total % ShardSettings.lingerStepBytes < count {
            setDeadline(line, .linger, after: ShardSettings.lingerMs)
        }
    }

    /// Whether the connection only has replies to send. Then `settle` can be skipped now: it is
    /// called again once they are sent.
    @inline(__always)
    private mutating func isOnlySending(_ line: Line) -> Bool {
        guard line.firstBlock != Connection.noBlock,
            line.flags.isDisjoint(with: [.receivePaused, .waiting])
        else { return false }
        if case .none = line.stream { return line.isRequestReply }
        return false
    }

    /// Continues with input that has already arrived.
    mutating func advance(_ line: Line) {
        if line.input.count > 0, mayServe(line) {
            let used = unsafe serve(line, line.input.unread.bytes)
            line.input.start &+= UInt32(truncatingIfNeeded: used)
            if line.input.count == 0 { endInput(line) }
        }
        settle(line)
    }

    /// A fast upload by FTP fills its input again at once, and new memory would cost it a page
    /// fault for every 4 KiB. So it keeps its memory while there is plenty.
    private mutating func endInput(_ line: Line) {
        guard case .ftp = line.session, line.input.block == Connection.noBlock,
            clientMemory.hasRoom(8 * Int(line.input.capacity))
        else { return releaseInput(line) }
        line.input.start = 0
        line.input.end = 0
    }

    /// Whether the connection's next request may be parsed now.
    mutating func mayServe(_ line: Line) -> Bool {
        return line.flags.isDisjoint(with: [
            .closeAfterReply, .runnable, .awaitsReply, .awaitsCluster, .awaitsFile,
        ])
            && line.phase != .streaming
            && hasOutputRoom(line)
            && mayAwaitMore(line)
            && line.deferredBytes < ShardSettings.deferredBytesMax
    }

    /// Reading from an HTTP/2 connection pauses while its output is backed up. Each frame from the
    /// client may require a reply frame, and those would pile up in the session.
    @inline(__always)
    private func hasOutputRoom(_ line: Line) -> Bool {
        if line.blockCount < ShardSettings.frameBlocksMax { return true }
        if case .http2 = line.session { return false }
        return line.blockCount < ShardSettings.outputBlocksMax
    }

    mutating func makeRunnable(_ line: Line) {
        guard !line.flags.contains(.runnable) else { return }
        line.flags.insert(.runnable)
        transport.runnable.append(line.number)
    }

    /// Adds bytes to the connection's unread input. The driver stops reading from a peer at
    /// `inputPauseBytes`. After that, only what was already in its buffers can arrive: one batch at
    /// most.
    private mutating func keep(
        _ line: Line, _ bytes: RawSpan
    ) {
        let count = bytes.count
        // Nothing is served after the last reply, so nothing has to be kept.
        if line.flags.contains(.closeAfterReply) { return }
        if line.state != .open || bytes.isEmpty { return }
        guard makeRoom(line, for: count) else {
            reportDisconnection(of: line, in: .clientMemory)
            return close(line)
        }
        let input = line.input
        var writer = unsafe ByteWriter(
            input.base!, capacity: Int(input.capacity), count: Int(input.end))
        writer.write(bytes)
        line.input.end = input.end &+ UInt32(truncatingIfNeeded: count)
    }

    /// Makes room for `count` more bytes of input. False: client memory is used up.
    ///
    /// Input may take only a part of the block pool. Otherwise many half-received requests would
    /// block all replies. Beyond that part, a connection gets a separate allocation.
    private mutating func makeRoom(_ line: Line, for count: Int) -> Bool {
        if unsafe line.input.base == nil, count <= BlockPool.blockBytes,
            let block = takeInputBlock()
        {
            line.input = unsafe Input(
                base: transport.pool.bytes(of: block), capacity: UInt32(BlockPool.blockBytes),
                block: block)
            return true
        }
        let input = line.input
        if Int(input.capacity &- input.end) >= count { return true }
        let needed = input.count + count
        if needed <= Int(input.capacity), let base = unsafe input.base {
            unsafe base.update(from: base + Int(input.start), count: input.count)
        } else {
            let capacity = max(needed, 2 * Int(input.capacity))
            guard admitsInput(capacity, for: payer(of: line)) else { return false }
            clientMemory.holdBuffer(capacity)
            let larger = UnsafeMutablePointer<UInt8>.allocate(capacity: capacity)
            if let base = unsafe input.base {
                unsafe larger.update(from: base + Int(input.start), count: input.count)
            }
            releaseInput(line)
            unsafe line.input.base = larger
            line.input.capacity = UInt32(truncatingIfNeeded: capacity)
        }
        line.input.start = 0
        line.input.end = UInt32(truncatingIfNeeded: input.count)
        return true
    }

    /// A block of the pool for bytes that have arrived; nil: input has used up its part of the pool.
    mutating func takeInputBlock() -> UInt32? {
        guard transport.inputBlocks < transport.pool.capacity / ShardSettings.inputShare,
            let block = transport.pool.take(mayUseReserve: false)
        else { return nil }
        transport.inputBlocks += 1
        return block
    }

    func start(ofInputBlock block: UInt32) -> UnsafeMutablePointer<UInt8> {
        unsafe transport.pool.bytes(of: block)
    }

    mutating func releaseInputBlock(_ block: UInt32) {
        transport.pool.give(block)
        transport.inputBlocks -= 1
    }

    mutating func releaseInput(_ line: Line) {
        let input = line.input
        guard let base = unsafe input.base else { return }
        if input.block != Connection.noBlock {
            releaseInputBlock(input.block)
        } else {
            clientMemory.releaseBuffer(Int(input.capacity))
            unsafe base.deallocate()
        }
        line.input = Input()
    }
}
