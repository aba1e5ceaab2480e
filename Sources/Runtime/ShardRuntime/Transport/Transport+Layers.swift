package import HTTP2
import Machine
import Safety
public import TLS

/// The driver's operations, for connections with or without a layer.
extension Transport {
    /// Sends bytes, which must stay valid until the send completes. True: it completed at once.
    @inline(__always)
    package mutating func sendBytes(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, count: Int
    )
        -> Bool
    {
        guard let layer = connection.layer else {
            return unsafe driver.send(connection.number, bytes, count: count)
        }
        return unsafe sendBytes(connection, bytes, count: count, through: layer)
    }

    @inline(never)
    private mutating func sendBytes(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, count: Int, through layer: LayerID
    ) -> Bool {
        switch layers[layer].kind {
        case .secure(let session):
            // A failed TLS session accepts no bytes, and its connection is about to close.
            guard unsafe session.encrypt(UnsafeRawBufferPointer(start: bytes, count: count)) else {
                return true
            }
            layers[layer].sends.didEncryptOwnSend()
            return flushEncrypted(connection, layer: layer)
        case .stream:
            let stream = unsafe layers.stream(of: connection)!
            unsafe stream.send(bytes, count: count)
            unsafe scheduleFrameFlush(of: stream.parentConnection)
            return false
        case .proxiedSession(let flow):
            flow.enqueue(
                message: unsafe Array(UnsafeBufferPointer(start: bytes, count: count)), tag: 0)
            scheduleFrameFlush(of: connection.number)
            return flow.hasCapacity
        }
    }

    /// Ends the sending direction, after everything that was sent.
    mutating func shutDownSending(_ connection: Connection) {
        guard let layer = connection.layer else { return driver.finishSending(connection.number) }
        switch layers[layer].kind {
        case .secure(let session):
            // TLS `close_notify` must be sent before the socket's sending direction is shut down.
            session.queueCloseNotify()
            layers[layer].sends.shutDownWhenSent()
            _ = flushEncrypted(connection, layer: layer)
        case .stream:
            let stream = unsafe layers.stream(of: connection)!
            unsafe stream.finishSending()
            unsafe scheduleFrameFlush(of: stream.parentConnection)
        case .proxiedSession: scheduleFrameFlush(of: connection.number)
        }
    }

    mutating func pauseReceiving(_ connection: Connection) {
        if let stream = unsafe layers.stream(of: connection) {
            return unsafe stream.pauseReceiving()
        }
        if let flow = flow(of: connection) { return flow.isPaused = true }
        driver.pauseReceiving(connection.number)
    }

    /// Begins to read from a connection, or resumes that.
    public mutating func startReceiving(_ connection: Connection) {
        if let stream = unsafe layers.stream(of: connection) {
            unsafe stream.resumeReceiving()
            return unsafe scheduleFrameFlush(of: stream.parentConnection)
        }
        if let flow = flow(of: connection) {
            flow.isPaused = false
            return scheduleFrameFlush(of: connection.number)
        }
        driver.startReceiving(connection.number)
    }

    /// For the connection of a listening socket; see `Driver.watchForPendingClient`.
    public func watchForIncomingClient(_ connection: Connection) {
        driver.watchForPendingClient(connection.number)
    }

    mutating func close(_ connection: Connection) {
        if let stream = unsafe layers.stream(of: connection) {
            unsafe stream.close()
            return unsafe scheduleFrameFlush(of: stream.parentConnection)
        }
        if flow(of: connection) != nil { return scheduleFrameFlush(of: connection.number) }
        driver.close(connection.number)
    }

    /// The socket of a connection, for asking the kernel about addresses and buffers. For an HTTP/2
    /// stream this is its parent connection's socket, and for a proxied session -1.
    public func fd(of connection: Connection) -> Int32 {
        if let stream = unsafe layers.stream(of: connection) {
            return unsafe driver.fd(of: stream.parentConnection)
        }
        return flow(of: connection) == nil ? driver.fd(of: connection.number) : -1
    }

    /// Whether a connection has a socket to itself.
    package func hasSocket(_ connection: Connection) -> Bool {
        guard let layer = connection.layer else { return true }
        if case .secure = layers[layer].kind { return true }
        return false
    }

    /// The flow of a proxied session; nil for other connections.
    @inline(__always)
    package func flow(of connection: Connection) -> Flow? {
        guard let layer = connection.layer, case .proxiedSession(let flow) = layers[layer].kind
        else { return nil }
        return flow
    }

    // MARK: TLS

    /// Whether the node has a certificate.
    public var hasTLS: Bool { certificates != nil }
    /// Whether the node runs with `--tls-only`.
    public var requiresTLS: Bool { certificates?.isRequired == true }

    /// Sends the buffered encrypted bytes, unless a send is in flight. True: this completed the
    /// connection's own send.
    mutating func flushEncrypted(_ connection: Connection, layer: LayerID) -> Bool {
        guard case .secure(let session) = layers[layer].kind else { return false }
        var isSent = false
        while !layers[layer].sends.isInFlight, let bytes = unsafe session.takeOutput() {
            let start = unsafe bytes.baseAddress.unsafelyUnwrapped.assumingMemoryBound(
                to: UInt8.self)
            if connection.isPaced { pacer.countSend(bytes.count) }
            let isComplete = unsafe driver.send(connection.number, start, count: bytes.count)
            if isComplete { session.didSendOutput() }
            if layers[layer].sends.didStart(isComplete: isComplete) { isSent = true }
        }
        if layers[layer].sends.takeDueShutdown() { driver.finishSending(connection.number) }
        return isSent
    }

    /// Called when the driver has sent encrypted bytes. True: this completed the connection's own send.
    mutating func didSendEncrypted(_ connection: Connection, layer: LayerID) -> Bool {
        guard case .secure(let session) = layers[layer].kind else { return false }
        session.didSendOutput()
        let isSent = layers[layer].sends.didComplete()
        return flushEncrypted(connection, layer: layer) || isSent
    }

    // MARK: HTTP/2

    package mutating func attach(_ stream: HTTP2Stream, to connection: Connection) {
        unsafe layers.attach(stream, to: connection)
    }

    /// Whether more output for a connection would join a send: it is an HTTP/2 stream, or has other
    /// output in this turn.
    package func sharesSend(_ number: UInt32) -> Bool {
        guard Int(number) < slotCount else { return false }
        let connection = connection(number)
        return dirty.contains(connection) || layers.isStream(connection)
    }

    /// The HTTP/2 connection that carries a connection; nil if the connection is no stream.
    package func parentConnection(of connection: Connection) -> Connection? {
        unsafe layers.stream(of: connection).map { unsafe self.connection($0.parentConnection) }
    }

    /// Queues an HTTP/2 connection that has frames to send or stream events, or a proxied session.
    /// It is handled before the turn ends.
    package mutating func scheduleFrameFlush(of parentConnection: UInt32) {
        awaitingFrames.append(connection(parentConnection))
    }

    /// The state of the connection's own TLS session; nil if it has none.
    public func tlsPhase(of connection: Connection) -> TLSSession.Phase? {
        guard let layer = connection.layer, case .secure(let session) = layers[layer].kind
        else { return nil }
        return session.phase
    }

    /// Whether the connection's bytes travel in TLS.
    public func isSecure(_ connection: Connection) -> Bool {
        (parentConnection(of: connection) ?? connection).layer != nil
    }
}
