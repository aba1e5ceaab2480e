import Buffers
import HTTP2
import Machine
import Monitoring
import Pools
import Safety
import Synchronization
import Wire

/// HTTP/2 connections and the connections that they carry.
extension Shard {
    /// False: there is no memory for the session.
    mutating func beginHTTP2(_ connection: Connection) -> Bool {
        guard mayBeginSession(connection, bytes: MemoryCheck.Allowance.http2Session) else {
            return false
        }
        // A proxy's connection carries many clients, so it loses last.
        if isProxied(connection) { setPayer(.backend, of: connection) }
        var limits = settings.http2
        limits.heartbeat = EventStream.heartbeat
        // Browsers come over TLS, each on a socket of its own. A proxy's many requests repay the tables.
        limits.avoidsFieldTables = transport.isSecure(connection)
        let session = unsafe HTTP2Session(limits, frameBuffer: transport.frameBuffer)
        unsafe session.connection = connection.number
        connection.session = unsafe .http2(session)
        metrics.counters.sessionBytes &+= UInt64(MemoryCheck.Allowance.http2Session)
        return true
    }

    /// Counts a session's extra memory in the share of its address. False: it does not fit. A proxy
    /// carries many clients, so its connection always stays.
    mutating func countMemory(of session: HTTP2Session, on connection: Connection) -> Bool {
        let bytes = unsafe session.extraBytes
        let known = transport.carrierMemory[connection.number]
        let more = bytes - (known?.count ?? 0)
        guard more > 0 else {
            if more < 0 { known?.shrink(by: -more) }
            return true
        }
        let held = known ?? HeldBytes(countedIn: clientMemory, keptBy: payer(of: connection))
        transport.carrierMemory[connection.number] = held
        // An ordinary head that arrives in two pieces ends no connection.
        return held.grow(by: more, isNeeded: true, isIndivisible: true)
            || bytes <= settings.http2.headBytesMax + 4096
    }

    /// Handles the stream events of an HTTP/2 connection.
    mutating func takeStreamEvents(_ carrier: Connection, _ session: HTTP2Session) {
        while let event = unsafe session.next() {
            switch unsafe event {
            case .received(let stream, let bytes):
                guard let connection = unsafe connection(of: stream, on: carrier) else {
                    unsafe stream.close()
                    continue
                }
                unsafe received(connection, bytes.bytes)
            case .ended(let stream):
                if let number = unsafe stream.connection {
                    peerEnded(transport.connection(number), result: 0)
                }
            case .sent(let stream):
                if let number = unsafe stream.connection {
                    sent(transport.connection(number), result: 0)
                }
            case .gone(let stream):
                if let number = unsafe stream.connection {
                    close(transport.connection(number))
                } else {
                    unsafe stream.close()
                }
            case .closed(let number): closed(transport.connection(number))
            }
        }
    }

    /// The connection of a stream, created when its first bytes arrive. nil: the node accepts no more
    /// connections.
    private mutating func connection(of stream: HTTP2Stream, on carrier: Connection) -> Connection?
    {
        if let number = unsafe stream.connection { return transport.connection(number) }
        guard carrier.state == .open else { return nil }
        carrier.turnRequests &-= 1
        // This head is complete, so the next one gets the full timeout.
        if carrier.deadlineMeaning == .head {
            setDeadline(carrier, .head, after: settings.headerTimeoutMs)
        }
        // A stream burdens its shard as much as a socket does.
        nodeState.shardConnections[number].add(1, ordering: .relaxed)
        guard let connection = admit(on: transport.fd(of: carrier), carrier: carrier) else {
            return nil
        }
        unsafe transport.attach(stream, to: connection)
        connection.session = .http
        connection.flags.formUnion(
            carrier.flags.intersection([.needsTLS, .operations, .logsRefusals]))
        return connection
    }

    /// Sends this turn's frames. Runs after the connections of the streams were flushed.
    mutating func flushCarriers() {
        var turns = transport.carriers.count
        while turns > 0, let number = transport.carriers.popFirst() {
            turns -= 1
            let connection = transport.connection(number)
            connection.flags.remove(.awaitsFrames)
            if let flow = transport.flow(of: connection) {
                flushGuest(connection, flow)
                continue
            }
            guard connection.state == .open, case .http2(let session) = connection.session else {
                continue
            }
            unsafe produceFrames(connection, session)
            flush(connection)
        }
    }

    private mutating func produceFrames(_ connection: Connection, _ session: HTTP2Session) {
        unsafe beatStreams(of: session)
        unsafe takeStreamEvents(connection, session)
        // A write without output may still unblock a stream, so stop only after two in a row.
        var idleCalls = 0
        while connection.state == .open, connection.blockCount < ShardSettings.frameBlocksMax,
            idleCalls < 2,
            unsafe session.hasOutput
        {
            let count = unsafe session.write(into: transport.frameRoom.memory)
            unsafe takeStreamEvents(connection, session)
            guard count > 0 else {
                idleCalls += 1
                continue
            }
            idleCalls = 0
            let room = transport.frameRoom
            let frames = room.span.extracting(0..<count)
            guard append(connection, frames) else { return close(connection) }
        }
        guard connection.state == .open, unsafe !session.hasOutput else { return }
        if unsafe session.isOver || acceptsNoMoreRequests && session.streamCount == 0 {
            connection.flags.insert(.closeAfterReply)
        }
        settle(connection)
    }
}
