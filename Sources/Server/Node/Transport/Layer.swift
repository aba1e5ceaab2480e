import HTTP2
import Machine
import Safety
import TLS

/// The layer between a line and its socket: a TLS session, an HTTP/2 stream or a flow.
///
/// The rest of the node sends, pauses and closes every line in the same way, and gets the same
/// results. Plain lines have no layer, and pay one test for it.
struct Layer {
    enum Kind {
        case secure(TLSSession)
        /// One stream of the HTTP/2 connection on another line. All streams of a shard share one
        /// layer, and `Transport.streams` tells them apart.
        case stream
        /// The client is connected to another node.
        case guest(Flow)
    }

    let kind: Kind

    // For TLS only. Not every send on the socket comes from the line: the handshake sends too.

    /// A send of encrypted bytes is in flight.
    var isSending = false
    /// `coversSend`: the encrypted bytes in flight complete the connection's own send. `sendWaits`:
    /// the next encrypted bytes will complete it.
    var coversSend = false
    var sendWaits = false
    /// The sending direction is shut down once all output is sent.
    var finishes = false
    /// The connection closes when everything has been sent.
    var closes = false
    /// Received handshake bytes that wait for a later turn's time budget.
    var held: [UInt8] = []

    init(_ kind: Kind) { self.kind = kind }
}

typealias LayerID = SlotID<Layer>

/// The driver's operations, for lines with or without a layer.
extension Transport {
    /// Sends bytes, which must stay valid until the send completes. True: it completed at once.
    @inline(__always)
    mutating func sendBytes(_ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int) -> Bool {
        guard let layer = line.layer else {
            return unsafe driver.send(line.number, bytes, count: count)
        }
        return unsafe sendBytes(line, bytes, count: count, through: layer)
    }

    @inline(never)
    private mutating func sendBytes(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int,
        through layer: LayerID
    ) -> Bool {
        switch layers[layer].kind {
        case .secure(let session):
            // A failed TLS session accepts no bytes, and its connection is about to close.
            guard unsafe session.write(UnsafeRawBufferPointer(start: bytes, count: count)) else {
                return true
            }
            layers[layer].sendWaits = true
            return flushEncrypted(line, layer)
        case .stream:
            let stream = unsafe streams[Int(line.number)]!
            unsafe stream.send(bytes, count: count)
            unsafe awaitFrames(of: stream.carrier)
            return false
        case .guest(let flow):
            flow.post(
                message: unsafe Array(UnsafeBufferPointer(start: bytes, count: count)), tag: 0)
            awaitFrames(of: line.number)
            return flow.hasRoom
        }
    }

    /// Ends the sending direction, after everything that was sent.
    mutating func finishSending(_ line: Line) {
        guard let layer = line.layer else { return driver.finishSending(line.number) }
        switch layers[layer].kind {
        case .secure(let session):
            // TLS `close_notify` must be sent before the socket's sending direction is shut down.
            session.finish()
            layers[layer].finishes = true
            _ = flushEncrypted(line, layer)
        case .stream:
            let stream = unsafe streams[Int(line.number)]!
            unsafe stream.finishSending()
            unsafe awaitFrames(of: stream.carrier)
        case .guest: awaitFrames(of: line.number)
        }
    }

    mutating func pause(_ line: Line) {
        if let stream = unsafe stream(of: line) {
            return unsafe stream.pause()
        }
        if let flow = flow(of: line) { return flow.isPaused = true }
        driver.pause(line.number)
    }

    mutating func receive(_ line: Line) {
        if let stream = unsafe stream(of: line) {
            unsafe stream.receive()
            return unsafe awaitFrames(of: stream.carrier)
        }
        if let flow = flow(of: line) {
            flow.isPaused = false
            return awaitFrames(of: line.number)
        }
        driver.receive(line.number)
    }

    /// For the line of a listening socket; see `Driver.awaitClient`.
    func awaitClient(_ line: Line) { driver.awaitClient(line.number) }

    mutating func close(_ line: Line) {
        if let stream = unsafe stream(of: line) {
            unsafe stream.close()
            return unsafe awaitFrames(of: stream.carrier)
        }
        if flow(of: line) != nil { return awaitFrames(of: line.number) }
        driver.close(line.number)
    }

    mutating func addLayer(_ kind: Layer.Kind, to line: Line) {
        guard let layer = layers.insert(Layer(kind)) else {
            invariantBroken("more layers than connections")
        }
        line.layer = layer
    }

    /// Frees the layer of a closed line.
    mutating func dropLayer(_ line: Line) {
        guard let layer = line.layer else { return }
        line.layer = nil
        if layer == streamLayer { return unsafe streams[Int(line.number)] = nil }
        layers.remove(layer)
    }

    /// The socket of a line, for asking the kernel about addresses and buffers. For an HTTP/2
    /// stream this is its carrier's socket, and for a guest -1.
    func fd(of line: Line) -> Int32 {
        if let stream = unsafe stream(of: line) { return unsafe driver.fd(of: stream.carrier) }
        return flow(of: line) == nil ? driver.fd(of: line.number) : -1
    }

    /// Whether a line has a socket to itself.
    func hasSocket(_ line: Line) -> Bool {
        guard let layer = line.layer else { return true }
        if case .secure = layers[layer].kind { return true }
        return false
    }

    /// The flow of a guest; nil for other lines.
    @inline(__always)
    func flow(of line: Line) -> Flow? {
        guard let layer = line.layer, case .guest(let flow) = layers[layer].kind
        else { return nil }
        return flow
    }

    // MARK: TLS

    var hasTLS: Bool { certificates != nil }
    var requiresTLS: Bool { certificates?.isRequired == true }

    /// Sends the buffered encrypted bytes, unless a send is in flight. True: this completed the
    /// line's own send.
    mutating func flushEncrypted(_ line: Line, _ layer: LayerID) -> Bool {
        guard case .secure(let session) = layers[layer].kind else { return false }
        var hasLeft = false
        while !layers[layer].isSending, let bytes = unsafe session.takeOutput() {
            let isLast = layers[layer].sendWaits
            layers[layer].sendWaits = false
            let start = unsafe bytes.baseAddress.unsafelyUnwrapped.assumingMemoryBound(
                to: UInt8.self)
            if line.flags.contains(.paced) { pacer.countSend(bytes.count) }
            if unsafe driver.send(line.number, start, count: bytes.count) {
                session.outputSent()
                if isLast { hasLeft = true }
            } else {
                layers[layer].isSending = true
                layers[layer].coversSend = isLast
            }
        }
        if layers[layer].finishes, !layers[layer].isSending {
            layers[layer].finishes = false
            driver.finishSending(line.number)
        }
        return hasLeft
    }

    /// Called when the driver has sent encrypted bytes. True: this completed the line's own send.
    mutating func releaseEncrypted(_ line: Line, _ layer: LayerID) -> Bool {
        guard case .secure(let session) = layers[layer].kind else { return false }
        session.outputSent()
        layers[layer].isSending = false
        let hasLeft = layers[layer].coversSend
        layers[layer].coversSend = false
        return flushEncrypted(line, layer) || hasLeft
    }

    // MARK: HTTP/2

    mutating func attach(_ stream: HTTP2Stream, to line: Line) {
        while unsafe streams.count <= line.number { unsafe streams.append(nil) }
        unsafe streams[Int(line.number)] = unsafe stream
        line.layer = streamLayer
        unsafe stream.line = line.number
    }

    /// The HTTP/2 stream of a line; nil for other lines.
    @inline(__always)
    func stream(of line: Line) -> HTTP2Stream? {
        guard line.layer == streamLayer else { return nil }
        return unsafe streams[Int(line.number)]
    }

    func isStream(_ number: UInt32) -> Bool {
        unsafe number < streams.count && streams[Int(number)] != nil
    }

    /// The HTTP/2 connection that carries a line; nil if the line is no stream.
    func carrier(of line: Line) -> Line? {
        unsafe stream(of: line).map { unsafe self.line($0.carrier) }
    }

    /// Queues an HTTP/2 connection that has frames to send or stream events, or a guest. It is
    /// handled before the turn ends.
    mutating func awaitFrames(of carrier: UInt32) {
        let line = line(carrier)
        guard !line.flags.contains(.awaitsFrames) else { return }
        line.flags.insert(.awaitsFrames)
        carriers.append(carrier)
    }

    /// The state of the line's own TLS session; nil if it has none.
    func tlsPhase(of line: Line) -> TLSSession.Phase? {
        guard let layer = line.layer, case .secure(let session) = layers[layer].kind
        else { return nil }
        return session.phase
    }

    /// Whether the line's bytes travel in TLS.
    func isSecure(_ line: Line) -> Bool {
        (carrier(of: line) ?? line).layer != nil
    }
}
