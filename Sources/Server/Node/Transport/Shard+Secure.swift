import Machine
import Monitoring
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
    mutating func beginTLS(_ line: Line, _ bytes: UnsafeRawBufferPointer) -> Bool {
        guard addTLS(to: line, for: .node), let layer = unsafe line.layer else { return false }
        unsafe receivedSecured(line, layer, bytes)
        return true
    }

    /// The connection's next bytes are a handshake. False: there is no certificate, or no memory.
    mutating func addTLS(to line: Line, for purpose: TLSSession.Purpose) -> Bool {
        guard let context = transport.certificates?.context,
            mayBeginSession(line, bytes: MemoryCheck.Allowance.tlsSession),
            let session = TLSSession(context, for: purpose)
        else { return false }
        let layer = UnsafeMutablePointer<Layer>.allocate(capacity: 1)
        unsafe layer.initialize(to: Layer(.secure(session)))
        unsafe line.layer = unsafe layer
        metrics.counters.tlsConnections &+= 1
        metrics.counters.sessionBytes &+= UInt64(MemoryCheck.Allowance.tlsSession)
        return true
    }

    mutating func receivedSecured(
        _ line: Line, _ layer: UnsafeMutablePointer<Layer>, _ bytes: UnsafeRawBufferPointer
    ) {
        guard line.state == .open, case .secure(let session) = unsafe layer.pointee.kind else {
            // This input is no longer needed. It counts toward the bytes that a lingering
            // connection may discard.
            let start = unsafe UnsafeMutableRawPointer(
                mutating: bytes.baseAddress.unsafelyUnwrapped)
            return unsafe received(
                line, start.assumingMemoryBound(to: UInt8.self), count: bytes.count)
        }
        guard session.phase == .handshake else {
            return unsafe decrypt(line, layer, session, bytes)
        }
        let isBackend = nodeState.backendAddresses.contains(payer(of: line))
        let hasTime = transport.handshakes[isBackend: isBackend].hasTime(inTurn: turn.number)
        if unsafe !hasTime || !layer.pointee.held.isEmpty {
            if unsafe layer.pointee.held.isEmpty {
                transport.handshakes[isBackend: isBackend].waiting.append(line.number)
            }
            unsafe layer.pointee.held += bytes
            let held = unsafe layer.pointee.held
            guard held.count > Self.heldBytesMax else { return }
            // So much input means that a long request follows the handshake. Decrypt it now.
            unsafe layer.pointee.held = []
            unsafe held.withUnsafeBytes { unsafe decrypt(line, layer, session, $0) }
            if line.state == .open, session.phase == .handshake { close(line) }
            return
        }
        let startNs = Clock.monotonicNs()
        unsafe decrypt(line, layer, session, bytes)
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
            guard let layer = unsafe line.layer, unsafe !layer.pointee.held.isEmpty else {
                continue
            }
            let held = unsafe layer.pointee.held
            unsafe layer.pointee.held = []
            unsafe held.withUnsafeBytes { unsafe receivedSecured(line, layer, $0) }
        }
    }

    private mutating func decrypt(
        _ line: Line, _ layer: UnsafeMutablePointer<Layer>, _ session: TLSSession,
        _ bytes: UnsafeRawBufferPointer
    ) {
        unsafe session.receive(bytes)
        let room = unsafe transport.plainRoom
        while line.state == .open {
            let count = unsafe session.read(into: room)
            if count == 0 { break }
            let start = unsafe room.baseAddress.unsafelyUnwrapped
            unsafe received(line, start.assumingMemoryBound(to: UInt8.self), count: count)
        }
        // The line may have closed before all input was consumed. Detach the buffer, which returns
        // to the driver.
        unsafe session.receive(UnsafeRawBufferPointer(start: nil, count: 0))
        guard line.state == .open else { return }
        if unsafe transport.flushEncrypted(line, layer) { sent(line, result: 0) }
        switch session.phase {
        case .handshake, .open: break
        case .ended: socketEnded(line, result: 0)
        case .failed:
            metrics.counters.tlsFailures &+= 1
            // Let the TLS alert reach the client before closing: it explains the error.
            if unsafe layer.pointee.isSending {
                unsafe layer.pointee.closes = true
            } else {
                close(line)
            }
        }
    }

    /// Called when the driver has completed a send of encrypted bytes.
    mutating func completeSecureSend(
        _ line: Line, _ layer: UnsafeMutablePointer<Layer>, result: Int32
    ) {
        if result < 0 { return close(line) }
        let hasLeft = unsafe transport.releaseEncrypted(line, layer)
        if unsafe layer.pointee.closes, unsafe !layer.pointee.isSending { return close(line) }
        if hasLeft { sent(line, result: result) }
    }

    /// Whether the TLS handshake is still in progress.
    mutating func isInHandshake(_ line: Line) -> Bool { transport.tlsPhase(of: line) == .handshake }
}
