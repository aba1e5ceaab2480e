import Buffers
import Monitoring
import Pools
import Safety
public import TLS

/// Receives and decrypts TLS input.
///
/// Input is decrypted into a buffer of the shard, and then handled like that of a plain connection.
/// A handshake needs a signature, which takes as long as thousands of requests. So in a busy turn,
/// handshakes wait in lanes of their own.
extension Shard {
    /// The first byte of a connection announces TLS. Returns how many bytes were used: none if they
    /// have to wait. Even making the session takes as long as many requests.
    mutating func beginTLS(_ connection: Connection, _ bytes: RawSpan) -> Int {
        guard !turn.isBusy else {
            postponeHandshake(connection, as: .handshake)
            return 0
        }
        continueHandshake(connection, with: bytes)
        return bytes.count
    }

    /// The connection's next bytes are a handshake. False: there is no certificate, or no memory.
    public mutating func addTLS(to connection: Connection, for purpose: TLSSession.Purpose) -> Bool
    {
        guard let context = transport.certificates?.context,
            let session = TLSSession(context, for: purpose)
        else { return false }
        transport.layers.add(.secure(session), to: connection)
        metrics.counters.tlsConnections &+= 1
        // A connection without room must not cost a signature.
        chargeSessionAfterInput(connection)
        return connection.state == .open
    }

    mutating func handleEncryptedInput(_ connection: Connection, layer: LayerID, bytes: RawSpan) {
        guard connection.state == .open, case .secure(let session) = transport.layers[layer].kind
        else {
            // This input is no longer needed. It counts toward the bytes that a lingering
            // connection may discard.
            return handleInput(connection, bytes)
        }
        guard session.phase == .handshake else {
            return decryptInput(connection, layer: layer, session: session, bytes: bytes)
        }
        guard turn.isBusy || connection.holdsHandshake else {
            return continueHandshake(connection, with: bytes)
        }
        postponeHandshake(connection, as: .startedHandshake)
        handleInput(connection, bytes)
    }

    /// The connection is not served until then, so its input keeps the encrypted bytes.
    private mutating func postponeHandshake(
        _ connection: Connection, as kind: Scheduler.Kind
    ) {
        connection.holdHandshake()
        postponeConnection(connection, as: kind, for: handshakeTenant(of: connection))
    }

    /// A client says who it is only after its handshake.
    private mutating func handshakeTenant(of connection: Connection) -> Tenant {
        let tenant = tenant(of: connection)
        return nodeState.backendAddresses.contains(tenant) ? .backend : tenant
    }

    /// Goes on with the handshake bytes that have waited.
    @inline(never)
    mutating func resumeHandshake(_ connection: Connection) {
        let hasEnded = connection.takeHeldHandshake() == .bytesAndEnd
        if connection.layer == nil, hasEnded || acceptsNoMoreRequests { return close(connection) }
        let held = connection.input.copyUnread()
        releaseInput(connection)
        continueHandshake(connection, with: held.bytes)
        if connection.state == .open { resumeAfterOutputDrained(connection) }
        if hasEnded { handleSocketEnd(connection, result: 0) }
    }

    /// Works on handshake bytes at once. A connection without TLS gets it.
    public mutating func continueHandshake(_ connection: Connection, with bytes: RawSpan) {
        let tenant = handshakeTenant(of: connection)
        beginTimedStep()
        defer { endTimedStep(of: tenant) }
        guard connection.layer != nil || addTLS(to: connection, for: .node),
            let layer = connection.layer, case .secure(let session) = transport.layers[layer].kind
        else { return close(connection) }
        decryptInput(connection, layer: layer, session: session, bytes: bytes)
        // After the handshake the connection waits for a request, which may take longer.
        if connection.state == .open, session.phase == .open { updateState(of: connection) }
    }

    private mutating func decryptInput(
        _ connection: Connection, layer: LayerID, session: TLSSession, bytes: RawSpan
    ) {
        unsafe session.feedCiphertext(bytes.unsafeBuffer)
        let buffer = unsafe transport.plaintextScratch.memory
        while connection.state == .open {
            let count = unsafe session.decrypt(into: buffer)
            if count == 0 { break }
            unsafe handleInput(
                connection, UnsafeRawBufferPointer(buffer).bytes.extracting(0..<count))
        }
        // The connection may have closed before all input was consumed. Detach the buffer, which returns
        // to the driver.
        unsafe session.feedCiphertext(UnsafeRawBufferPointer(start: nil, count: 0))
        guard connection.state == .open else { return }
        if transport.flushEncrypted(connection, layer: layer) { didSend(on: connection, result: 0) }
        switch session.phase {
        case .handshake, .open: break
        case .ended: handleSocketEnd(connection, result: 0)
        case .failed:
            metrics.counters.tlsFailures &+= 1
            if let abuse = session.abuse { recordClose(of: connection, because: abuse.rawValue) }
            // Let the TLS alert reach the client before closing: it explains the error.
            if transport.layers[layer].sends.isInFlight, session.abuse != .tooMuchMemory {
                transport.layers[layer].sends.closeWhenSent()
            } else {
                close(connection)
            }
        }
        chargeSessionAfterInput(connection)
    }

    /// Called when the driver has completed a send of encrypted bytes.
    mutating func completeSecureSend(_ connection: Connection, layer: LayerID, result: Int32) {
        // An earlier completion of the same batch may have closed the connection.
        guard connection.state != .closing else { return }
        if result < 0 { return close(connection) }
        let isSent = transport.didSendEncrypted(connection, layer: layer)
        if transport.layers[layer].sends.isCloseDue { return close(connection) }
        chargeSessionAfterOutput(connection)
        if isSent { didSend(on: connection, result: result) }
    }

    /// Whether the TLS handshake is still in progress.
    public mutating func isInHandshake(_ connection: Connection) -> Bool {
        transport.tlsPhase(of: connection) == .handshake
    }
}
