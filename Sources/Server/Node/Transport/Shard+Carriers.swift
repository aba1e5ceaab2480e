import Accounts
import Buffers
import HTTP2
import Identity
import Keyspace
import Machine
import Monitoring
import Pools
import Safety
import Synchronization
import Wire

/// HTTP/2 connections and the lines that they carry.
extension Shard {
    /// False: there is no memory for the session.
    mutating func beginHTTP2(_ line: Line) -> Bool {
        guard mayBeginSession(line, bytes: MemoryCheck.Allowance.http2Session) else { return false }
        // A proxy's connection carries many clients, so it loses last.
        if isProxied(line) { setPayer(.backend, of: line) }
        var limits = settings.http2
        limits.heartbeat = EventStream.heartbeat
        // Browsers come over TLS, each on a socket of its own. A proxy's many requests repay the tables.
        limits.hasFieldTables = !transport.isSecure(line)
        let session = unsafe HTTP2Session(limits, frameBuffer: transport.frameBuffer)
        unsafe session.line = line.number
        line.session = unsafe .http2(session)
        metrics.counters.sessionBytes &+= UInt64(MemoryCheck.Allowance.http2Session)
        return true
    }

    /// Counts a session's extra memory in the share of its address. False: it does not fit. A proxy
    /// carries many clients, so its connection always stays.
    mutating func countMemory(of session: HTTP2Session, on line: Line) -> Bool {
        let bytes = unsafe session.extraBytes
        let known = transport.carrierMemory[line.number]
        let more = bytes - (known?.count ?? 0)
        guard more > 0 else {
            if more < 0 { known?.shrink(by: -more) }
            return true
        }
        let held = known ?? HeldBytes(countedIn: clientMemory, keptBy: payer(of: line))
        transport.carrierMemory[line.number] = held
        // An ordinary head that arrives in two pieces ends no connection.
        return held.grow(by: more, isNeeded: true, isIndivisible: true)
            || bytes <= settings.http2.headBytesMax + 4096
    }

    /// Handles the stream events of an HTTP/2 connection.
    mutating func takeStreamEvents(_ carrier: Line, _ session: HTTP2Session) {
        while let event = unsafe session.next() {
            switch unsafe event {
            case .received(let stream, let bytes):
                guard let line = unsafe line(of: stream, on: carrier) else {
                    unsafe stream.close()
                    continue
                }
                unsafe received(line, bytes.bytes)
            case .ended(let stream):
                if let number = unsafe stream.line { peerEnded(transport.line(number), result: 0) }
            case .sent(let stream):
                if let number = unsafe stream.line { sent(transport.line(number), result: 0) }
            case .gone(let stream):
                if let number = unsafe stream.line {
                    close(transport.line(number))
                } else {
                    unsafe stream.close()
                }
            case .closed(let number): closed(transport.line(number))
            }
        }
    }

    /// The line of a stream, created when its first bytes arrive. nil: the node accepts no more
    /// connections.
    private mutating func line(of stream: HTTP2Stream, on carrier: Line) -> Line? {
        if let number = unsafe stream.line { return transport.line(number) }
        guard carrier.state == .open else { return nil }
        carrier.turnRequests &-= 1
        // This head is complete, so the next one gets the full timeout.
        if carrier.deadlineMeaning == .head {
            setDeadline(carrier, .head, after: settings.headerTimeoutMs)
        }
        // A stream burdens its shard as much as a socket does.
        nodeState.shardConnections[number].add(1, ordering: .relaxed)
        guard let line = admit(on: transport.fd(of: carrier), carrier: carrier) else { return nil }
        unsafe transport.attach(stream, to: line)
        line.session = .http
        line.flags.formUnion(carrier.flags.intersection([.needsTLS, .operations, .logsRefusals]))
        return line
    }

    /// Sends this turn's frames. Runs after the lines of the streams were flushed.
    mutating func flushCarriers() {
        var turns = transport.carriers.count
        while turns > 0, let number = transport.carriers.popFirst() {
            turns -= 1
            let line = transport.line(number)
            line.flags.remove(.awaitsFrames)
            if let flow = transport.flow(of: line) {
                flushGuest(line, flow)
                continue
            }
            guard line.state == .open, case .http2(let session) = line.session else { continue }
            unsafe produceFrames(line, session)
            flush(line)
        }
    }

    private mutating func produceFrames(_ line: Line, _ session: HTTP2Session) {
        unsafe beatStreams(of: session)
        unsafe takeStreamEvents(line, session)
        // A write without output may still unblock a stream, so stop only after two in a row.
        var idleCalls = 0
        while line.state == .open, line.blockCount < ShardSettings.frameBlocksMax, idleCalls < 2,
            unsafe session.hasOutput
        {
            let count = unsafe session.write(into: transport.frameRoom.memory)
            unsafe takeStreamEvents(line, session)
            guard count > 0 else {
                idleCalls += 1
                continue
            }
            idleCalls = 0
            let room = transport.frameRoom
            let frames = room.span.extracting(0..<count)
            guard append(line, frames) else { return close(line) }
        }
        guard line.state == .open, unsafe !session.hasOutput else { return }
        if unsafe session.isOver || acceptsNoMoreRequests && session.streamCount == 0 {
            line.flags.insert(.closeAfterReply)
        }
        settle(line)
    }
}
