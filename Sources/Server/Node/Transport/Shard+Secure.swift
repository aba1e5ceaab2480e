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
    mutating func beginTLS(_ line: Line, _ bytes: RawSpan) -> Bool {
        guard addTLS(to: line, for: .node), let layer = line.layer else { return false }
        receivedSecured(line, layer, bytes)
        return true
    }

    /// The connection's next bytes are a handshake. False: there is no certificate, or no memory.
    mutating func addTLS(to line: Line, for purpose: TLSSession.Purpose) -> Bool {
        guard let context = transport.certificates?.context,
            mayBeginSession(line, bytes: MemoryCheck.Allowance.tlsSession),
            let session = TLSSession(context, for: purpose)
        else { return false }
        transport.addLayer(.secure(session), to: line)
        metrics.counters.tlsConnections &+= 1
        metrics.counters.sessionBytes &+= UInt64(MemoryCheck.Allowance.tlsSession)
        return true
    }

    mutating func receivedSecured(
        _ line: Line, _ layer: LayerID, _ bytes: RawSpan
    ) {
        guard line.state == .open, case .secure(let session) = transport.layers[layer].kind
        else {
            // This input is no longer needed. It counts toward the bytes that a lingering
            // connection may discard.
            return received(line, bytes)
        }
        guard session.phase == .handshake else {
            return decrypt(line, layer, session, bytes)
        }
        let isBackend = nodeState.backendAddresses.contains(payer(of: line))
        let hasTime = transport.handshakes[isBackend: isBackend].hasTime(inTurn: turn.number)
        if !hasTime || !transport.layers[layer].held.isEmpty {
            if transport.layers[layer].held.isEmpty {
                transport.handshakes[isBackend: isBackend].waiting.append(line.number)
            }
            transport.layers[layer].held.append(bytes: bytes)
            let held = transport.layers[layer].held
            guard held.count > Self.heldBytesMax else { return }
            // So much input means that a long request follows the handshake. Decrypt it now.
            transport.layers[layer].held = []
            decrypt(line, layer, session, held.bytes)
            if line.state == .open, session.phase == .handshake { close(line) }
            return
        }
        let startNs = Clock.monotonicNs()
        decrypt(line, layer, session, bytes)
        transport.handshakes[isBackend: isBackend].use(
            ns: Clock.monotonicNs() - startNs, inTurn: turn.number)
        // After the handshake the line waits for a request, which may take longer.
        if line.state == .open, session.phase == .open { settle(line) }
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
            let line = transport.line(number)
            guard let layer = line.layer, !transport.layers[layer].held.isEmpty else {
                continue
            }
            let held = transport.layers[layer].held
            transport.layers[layer].held = []
            receivedSecured(line, layer, held.bytes)
        }
    }

    private mutating func decrypt(
        _ line: Line, _ layer: LayerID, _ session: TLSSession,
        _ bytes: RawSpan
    ) {
        unsafe session.receive(bytes.unsafeBuffer)
        let room = unsafe transport.plainRoom.memory
        while line.state == .open {
            let count = unsafe session.read(into: room)
            if count == 0 { break }
            unsafe received(line, UnsafeRawBufferPointer(room).bytes.extracting(0..<count))
        }
        // The line may have closed before all input was consumed. Detach the buffer, which returns
        // to the driver.
        unsafe session.receive(UnsafeRawBufferPointer(start: nil, count: 0))
        guard line.state == .open else { return }
        if transport.flushEncrypted(line, layer) { sent(line, result: 0) }
        switch session.phase {
        case .handshake, .open: break
        case .ended: socketEnded(line, result: 0)
        case .failed:
            metrics.counters.tlsFailures &+= 1
            // Let the TLS alert reach the client before closing: it explains the error.
            if transport.layers[layer].isSending {
                transport.layers[layer].closes = true
            } else {
                close(line)
            }
        }
    }

    /// Called when the driver has completed a send of encrypted bytes.
    mutating func completeSecureSend(
        _ line: Line, _ layer: LayerID, result: Int32
    ) {
        if result < 0 { return close(line) }
        let hasLeft = transport.releaseEncrypted(line, layer)
        if transport.layers[layer].closes, !transport.layers[layer].isSending {
            return close(line)
        }
        if hasLeft { sent(line, result: result) }
    }

    /// Whether the TLS handshake is still in progress.
    mutating func isInHandshake(_ line: Line) -> Bool { transport.tlsPhase(of: line) == .handshake }
}
