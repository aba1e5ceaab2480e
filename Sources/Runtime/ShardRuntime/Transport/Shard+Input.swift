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
    mutating func didReceive(_ connection: Connection, buffer: UInt16, count: Int) {
        let start = unsafe transport.driver.address(ofBuffer: buffer)
        let bytes = unsafe UnsafeRawBufferPointer(start: start, count: count).bytes
        if let layer = connection.layer {
            handleEncryptedInput(connection, layer: layer, bytes: bytes)
        } else {
            handleInput(connection, bytes)
        }
        transport.driver.recycleBuffer(buffer)
        if count >= ShardSettings.backlogReceiveBytes { limitInputIfAnonymous(connection) }
    }

    /// Passes bytes from the socket, TLS or HTTP/2 to the protocol.
    @inline(__always)
    package mutating func handleInput(_ connection: Connection, _ bytes: RawSpan) {
        let count = bytes.count
        switch connection.state {
        case .open:
            if connection.isEventStream {
                // A stream takes no requests, so what its client sends is discarded.
                discardInput(count, of: connection)
            } else if connection.input.count == 0, mayServeNextRequest(connection) {
                let used = serveInput(connection, bytes)
                if used == count, hasOnlyOutputPending(connection) { return }
                if used < count { bufferInput(connection, bytes.extracting(droppingFirst: used)) }
                updateState(of: connection)
            } else {
                bufferInput(connection, bytes)
                serveBufferedInput(connection)
            }
        case .lingering: discardInput(count, of: connection)
        case .free, .closing: break
        }
    }

    /// A connection that serves no more requests gets no new share, so its excess adds up.
    @inline(never)
    private mutating func discardInput(_ count: Int, of connection: Connection) {
        connection.turnBytes = min(connection.turnBytes, 0) &- Int32(truncatingIfNeeded: count)
        guard connection.state == .lingering, !connection.flags.contains(.refused),
            !acceptsNoMoreRequests
        else {
            if connection.turnBytes < -ShardSettings.lingerBytesMax { close(connection) }
            return
        }
        // Many clients read a refusal only after they have sent their whole body.
        let total = -Int(connection.turnBytes)
        let allowed = Int(settings.limits.bodyBytesMax)
        if total > allowed + ShardSettings.refusedBodyBytesMax { return close(connection) }
        if total % ShardSettings.lingerStepBytes < count {
            setDeadline(connection, .linger, after: ShardSettings.lingerMs)
        }
    }

    /// Whether the connection only has replies to send. Then `updateState` can be skipped now: it
    /// is called again once they are sent.
    @inline(__always)
    private mutating func hasOnlyOutputPending(_ connection: Connection) -> Bool {
        guard connection.firstBlock != ConnectionSlot.noBlock,
            connection.flags.isDisjoint(with: [.receivePaused, .blocked])
        else { return false }
        if case .none = connection.stream { return connection.isRequestReply }
        return false
    }

    /// Continues with input that has already arrived.
    package mutating func serveBufferedInput(_ connection: Connection) {
        if connection.input.count > 0, mayServeNextRequest(connection) {
            let used = unsafe serveInput(connection, connection.input.unread.bytes)
            connection.input.start &+= UInt32(truncatingIfNeeded: used)
            if connection.input.count == 0 { resetEmptyInput(connection) }
        }
        updateState(of: connection)
    }

    /// A fast upload fills its input again at once, and new memory would cost it a page
    /// fault for every 4 KiB. So it keeps its memory while there is plenty.
    private mutating func resetEmptyInput(_ connection: Connection) {
        guard case .handler = connection.session, shouldKeepInputMemory(connection) else {
            return releaseInput(connection)
        }
        connection.input.start = 0
        connection.input.end = 0
    }

    @inline(never)
    private mutating func shouldKeepInputMemory(_ connection: Connection) -> Bool {
        connection.input.block == ConnectionSlot.noBlock
            && handler(of: connection)?.keepsInputMemory == true
            && clientMemory.hasCapacity(for: 8 * Int(connection.input.capacity))
    }

    /// Whether the connection's next request may be parsed now.
    package mutating func mayServeNextRequest(_ connection: Connection) -> Bool {
        return connection.flags.isDisjoint(with: [
            .closeAfterReply, .runnable, .awaitsReply, .awaitsCluster, .inputHeld,
        ])
            && connection.phase != .streaming
            && hasOutputCapacity(connection)
            && mayPipelineMoreRequests(connection)
            && connection.deferredBytes < ShardSettings.deferredBytesMax
    }

    /// Reading from an HTTP/2 connection pauses while its output is backed up. Each frame from the
    /// client may require a reply frame, and those would pile up in the session.
    @inline(__always)
    private func hasOutputCapacity(_ connection: Connection) -> Bool {
        if connection.blockCount < ShardSettings.frameBlocksMax { return true }
        if case .http2 = connection.session { return false }
        return connection.blockCount < ShardSettings.outputBlocksMax
    }

    /// Lets the connection go on later: with its input, and with a response that is being produced.
    @inline(never)
    public mutating func makeRunnable(_ connection: Connection) {
        transport.runnable.append(connection)
    }

    /// Adds bytes to the connection's unread input. The driver stops reading from a peer at
    /// `inputPauseBytes`. After that, only what was already in its buffers can arrive: one batch at
    /// most.
    private mutating func bufferInput(_ connection: Connection, _ bytes: RawSpan) {
        let count = bytes.count
        // Nothing is served after the last reply, so nothing has to be kept.
        if connection.flags.contains(.closeAfterReply) { return }
        if connection.state != .open || bytes.isEmpty { return }
        guard reserveInputCapacity(connection, for: count) else {
            reportDisconnection(of: connection, in: .clientMemory)
            return close(connection)
        }
        let input = connection.input
        var writer = unsafe ByteWriter(
            input.base!, capacity: Int(input.capacity), count: Int(input.end))
        writer.write(bytes)
        connection.input.end = input.end &+ UInt32(truncatingIfNeeded: count)
    }

    /// Reserves space for `count` more bytes of input. False: client memory is used up.
    ///
    /// Input may take only a part of the block pool. Otherwise many half-received requests would
    /// block all replies. Beyond that part, a connection gets a separate allocation.
    private mutating func reserveInputCapacity(_ connection: Connection, for count: Int) -> Bool {
        if connection.input.capacity == 0, count <= BlockPool.blockBytes,
            let block = acquireInputBlock()
        {
            connection.input = unsafe Input(
                base: transport.pool.address(of: block), capacity: UInt32(BlockPool.blockBytes),
                block: block)
            return true
        }
        let input = connection.input
        if Int(input.capacity &- input.end) >= count { return true }
        let needed = input.count + count
        if needed <= Int(input.capacity), let base = unsafe input.base {
            unsafe base.update(from: base + Int(input.start), count: input.count)
        } else {
            let capacity = max(needed, 2 * Int(input.capacity))
            guard hasMemoryForInput(capacity, for: tenant(of: connection)) else { return false }
            clientMemory.holdBuffer(capacity)
            let larger = UnsafeMutablePointer<UInt8>.allocate(capacity: capacity)
            if let base = unsafe input.base {
                unsafe larger.update(from: base + Int(input.start), count: input.count)
            }
            releaseInput(connection)
            unsafe connection.input.base = larger
            connection.input.capacity = UInt32(truncatingIfNeeded: capacity)
        }
        connection.input.start = 0
        connection.input.end = UInt32(truncatingIfNeeded: input.count)
        return true
    }

    /// A block of the pool for bytes that have arrived; nil: input has used up its part of the pool.
    package mutating func acquireInputBlock() -> UInt32? {
        transport.acquireInputBlock()
    }

    package func baseAddress(ofInputBlock block: UInt32) -> UnsafeMutablePointer<UInt8> {
        unsafe transport.pool.address(of: block)
    }

    package mutating func releaseInputBlock(_ block: UInt32) {
        transport.releaseInputBlock(block)
    }

    mutating func releaseInput(_ connection: Connection) {
        let input = connection.input
        guard let base = unsafe input.base else { return }
        if input.block != ConnectionSlot.noBlock {
            releaseInputBlock(input.block)
        } else {
            clientMemory.releaseBuffer(Int(input.capacity))
            unsafe base.deallocate()
        }
        connection.input = Input()
    }
}
