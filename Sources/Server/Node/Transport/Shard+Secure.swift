import Buffers
import Machine
import Monitoring
import Safety
import TLS

/// Receives and decrypts TLS input.
///
/// Input is decrypted into a buffer of the shard, and then handled like that of a plain connection.
/// A handshake needs a signature, which takes as long as thousands of requests. So each turn has a
/// time budget for handshakes.
extension Shard {
    /// The most input buffered for a postponed handshake. No client sends this much before it gets
    /// an answer.
    private static let heldBytesMax = 64 * 1024

    /// The first byte of a connection announces TLS. False: this node has no certificate, or no memory.
    mutating func beginTLS(_ connection: Connection, _ bytes: RawSpan) -> Bool {
        guard addTLS(to: connection, for: .node), let layer = connection.layer else { return false }
        receivedSecured(connection, layer, bytes)
        return true
    }

    /// The connection's next bytes are a handshake. False: there is no certificate, or no memory.
    mutating func addTLS(to connection: Connection, for purpose: TLSSession.Purpose) -> Bool {
        guard let context = transport.certificates?.context,
            mayBeginSession(connection, bytes: MemoryCheck.Allowance.tlsSession),
            let session = TLSSession(context, for: purpose)
        else { return false }
        transport.addLayer(.secure(session), to: connection)
        metrics.counters.tlsConnections &+= 1
        metrics.counters.sessionBytes &+= UInt64(MemoryCheck.Allowance.tlsSession)
        return true
    }

    mutating func receivedSecured(_ connection: Connection, _ layer: LayerID, _ bytes: RawSpan) {
        guard connection.state == .open, case .secure(let session) = transport.layers[layer].kind
        else {
            // This input is no longer needed. It counts toward the bytes that a lingering
            // connection may discard.
            return received(connection, bytes)
        }
        guard session.phase == .handshake else {
            return decrypt(connection, layer, session, bytes)
        }
        let isBackend = nodeState.backendAddresses.contains(payer(of: connection))
        let hasTime = transport.handshakes[isBackend: isBackend].hasTime(inTurn: turn.number)
        if !hasTime || !transport.layers[layer].held.isEmpty {
            if transport.layers[layer].held.isEmpty {
                transport.handshakes[isBackend: isBackend].waiting.append(connection.number)
            }
            transport.layers[layer].held.append(bytes: bytes)
            let held = transport.layers[layer].held
            guard held.count > Self.heldBytesMax else { return }
            // So much input means that a long request follows the handshake. Decrypt it now.
            transport.layers[layer].held = []
            decrypt(connection, layer, session, held.bytes)
            if connection.state == .open, session.phase == .handshake { close(connection) }
            return
        }
        let startNs = Clock.monotonicNs()
        decrypt(connection, layer, session, bytes)
        transport.handshakes[isBackend: isBackend].use(
            ns: Clock.monotonicNs() - startNs, inTurn: turn.number)
        // After the handshake the connection waits for a request, which may take longer.
        if connection.state == .open, session.phase == .open { settle(connection) }
    }

    /// Resumes the handshakes that did not fit the last turn's time budget.
    @inline(never)
    mutating func resumeHandshakes() {
        resumeHandshakes(isBackend: true)
        resumeHandshakes(isBackend: false)
    }

    private mutating func resumeHandshakes(isBackend: Bool) {
        while transport.handshakes[isBackend: isBackend].hasTime(inTurn: turn.number),
            let number = transport.handshakes[isBackend: isBackend].waiting.popFirst()
        {
            let connection = transport.connection(number)
            guard let layer = connection.layer, !transport.layers[layer].held.isEmpty else {
                continue
            }
            let held = transport.layers[layer].held
            transport.layers[layer].held = []
            receivedSecured(connection, layer, held.bytes)
        }
    }

    private mutating func decrypt(
        _ connection: Connection, _ layer: LayerID, _ session: TLSSession, _ bytes: RawSpan
    ) {
        unsafe session.receive(bytes.unsafeBuffer)
        let room = unsafe transport.plainRoom.memory
        while connection.state == .open {
            let count = unsafe session.read(into: room)
            if count == 0 { break }
            unsafe received(connection, UnsafeRawBufferPointer(room).bytes.extracting(0..<count))
        }
        // The connection may have closed before all input was consumed. Detach the buffer, which returns
        // to the driver.
        unsafe session.receive(UnsafeRawBufferPointer(start: nil, count: 0))
        guard connection.state == .open else { return }
        if transport.flushEncrypted(connection, layer) { sent(connection, result: 0) }
        switch session.phase {
        case .handshake, .open: break
        case .ended: socketEnded(connection, result: 0)
        case .failed:
            metrics.counters.tlsFailures &+= 1
            // Let the TLS alert reach the client before closing: it explains the error.
            if transport.layers[layer].isSending {
                transport.layers[layer].closes = true
            } else {
                close(connection)
            }
        }
    }

    /// Called when the driver has completed a send of encrypted bytes.
    mutating func completeSecureSend(_ connection: Connection, _ layer: LayerID, result: Int32) {
        if result < 0 { return close(connection) }
        let hasLeft = transport.releaseEncrypted(connection, layer)
        if transport.layers[layer].closes, !transport.layers[layer].isSending {
            return close(connection)
        }
        if hasLeft { sent(connection, result: result) }
    }

    /// Whether the TLS handshake is still in progress.
    mutating func isInHandshake(_ connection: Connection) -> Bool {
        transport.tlsPhase(of: connection) == .handshake
    }
}
