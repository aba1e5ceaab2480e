import HTTP2
import Safety
import TLS

/// The layer between a connection and its socket: a TLS session, an HTTP/2 stream or a flow.
///
/// The rest of the node sends, pauses and closes every connection in the same way, and gets the same
/// results. Plain connections have no layer, and pay one test for it.
struct Layer {
    enum Kind {
        case secure(TLSSession)
        /// One stream of the HTTP/2 connection on another connection. All streams of a shard share one
        /// layer, and `Layers` tells them apart.
        case stream
        /// The client is connected to another node.
        case proxiedSession(Flow)
    }

    let kind: Kind
    /// For TLS only.
    var sends = EncryptedSends()

    init(_ kind: Kind) { self.kind = kind }
}

typealias LayerID = SlotID<Layer>

/// The sends of encrypted bytes on one socket, and what must wait for their end.
///
/// Not every send comes from the connection, because the handshake sends too. So this type tracks which
/// of them completes the connection's own send.
struct EncryptedSends {
    private(set) var isInFlight = false
    /// The bytes in flight complete the connection's own send.
    private var coversOwnSend = false
    /// The next bytes will complete it.
    private var ownSendWaits = false
    private var shutsDown = false
    private var closes = false

    /// The connection has asked to close, and everything is sent.
    var isCloseDue: Bool { closes && !isInFlight }

    /// The connection's own bytes were encrypted, and leave with the next send.
    mutating func didEncryptOwnSend() { ownSendWaits = true }

    /// The driver has taken all encrypted bytes. True: this completed the connection's own send.
    mutating func didStart(isComplete: Bool) -> Bool {
        invariant(!isInFlight, "two sends of encrypted bytes are in flight")
        let hasOwnSend = exchange(&ownSendWaits, with: false)
        if isComplete { return hasOwnSend }
        isInFlight = true
        coversOwnSend = hasOwnSend
        return false
    }

    /// The send in flight has ended. True: this completed the connection's own send.
    mutating func didComplete() -> Bool {
        isInFlight = false
        return exchange(&coversOwnSend, with: false)
    }

    mutating func shutDownWhenSent() { shutsDown = true }

    /// True: the caller must shut down the socket's sending direction now.
    mutating func takeDueShutdown() -> Bool {
        guard shutsDown, !isInFlight else { return false }
        shutsDown = false
        return true
    }

    mutating func closeWhenSent() {
        invariant(isInFlight, "a connection waits for a send that will never complete")
        closes = true
    }
}

/// The layers of a shard's connections.
///
/// It is safe because only code marked `unsafe` can add an HTTP/2 stream or let its session free
/// one. That code must then end the stream's connection at once, which removes it from `streams`.
@safe struct Layers: ~Copyable {
    private var layers: Slab<Layer>
    /// The layer that all HTTP/2 streams share.
    private let streamLayer: LayerID
    /// The HTTP/2 stream of each connection that has `streamLayer`.
    private var streams: [HTTP2Stream?] = unsafe []

    init(connectionsMax: Int) {
        var layers = Slab<Layer>(countMax: connectionsMax + 1)
        streamLayer = layers.insertAssumingCapacity(Layer(.stream))
        self.layers = layers
    }

    subscript(id: LayerID) -> Layer {
        @inline(__always) _read { yield layers[id] }
        @inline(__always) _modify { yield &layers[id] }
    }

    @inline(__always)
    func isStream(_ connection: Connection) -> Bool { connection.layer == streamLayer }

    /// The HTTP/2 stream of a connection; nil for other connections.
    @inline(__always)
    func stream(of connection: Connection) -> HTTP2Stream? {
        guard isStream(connection) else { return nil }
        return unsafe streams[Int(connection.number)]
    }

    /// Adds TLS or a flow.
    mutating func add(_ kind: Layer.Kind, to connection: Connection) {
        guard let layer = layers.insert(Layer(kind)) else {
            invariantBroken("more layers than connections")
        }
        connection.layer = layer
    }

    mutating func attach(_ stream: HTTP2Stream, to connection: Connection) {
        invariant(connection.layer == nil, "an HTTP/2 stream gets a connection that has a layer")
        while unsafe streams.count <= connection.number { unsafe streams.append(nil) }
        unsafe streams[Int(connection.number)] = unsafe stream
        connection.layer = streamLayer
        unsafe stream.connection = connection.number
    }

    /// Frees the layer of a closed connection.
    mutating func remove(from connection: Connection) {
        guard let layer = connection.layer else { return }
        connection.layer = nil
        if layer == streamLayer { return unsafe streams[Int(connection.number)] = nil }
        layers.remove(layer)
    }
}
