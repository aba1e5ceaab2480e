/// A connection to a client, as the rest of the node sees it: the number of its slot, and the slot
/// itself.
///
/// It is valid while the slot is taken. Code that needs a connection after the call keeps its
/// `number` and calls `Transport.line` again.
@safe struct Line: BitwiseCopyable {
    let number: UInt32
    private let slot: UnsafeMutablePointer<Connection>

    @inline(__always)
    init(_ slots: UnsafeMutablePointer<Connection>, _ number: UInt32) {
        self.number = number
        unsafe slot = unsafe slots + Int(number)
    }

    /// The session, if the connection speaks RESP.
    var resp: RESPSessionID? {
        @inline(__always) get { unsafe slot.pointee.resp }
    }

    /// The session, if the connection is a WebSocket.
    var webSocket: UnsafeMutablePointer<WebSocketSession>? {
        guard case .webSocket(let session) = session else { return nil }
        return unsafe session
    }

    /// The listing in progress on the connection.
    var listing: UnsafeMutablePointer<Listing>? {
        if case .listing(let listing) = stream { return unsafe listing }
        return unsafe webSocket?.pointee.listing
    }

    /// The session, if the socket belongs to one of FTP.
    var ftp: FTPSession? {
        guard case .ftp(let session) = session else { return nil }
        return unsafe session.takeUnretainedValue()
    }

    /// Whether the connection is an HTTP event stream. Further input from its client is ignored.
    var isEventStream: Bool {
        @inline(__always) get {
            guard case .events = stream else { return false }
            if case .http = session { return true }
            return false
        }
    }

    /// False for a WebSocket, where either side may send at any time. Other connections can be closed
    /// between a reply and the next request.
    var isRequestReply: Bool {
        @inline(__always) get {
            switch session {
            case .webSocket, .http2, .ftp: false
            case .unknown, .http, .resp: true
            }
        }
    }

    /// The connection has used up its share of a turn, and will probably do so again.
    var isGreedy: Bool { @inline(__always) get { unsafe slot.pointee.isGreedy } }

    /// A send waits for the client, or for the link.
    var isSending: Bool { !flags.isDisjoint(with: [.sendInFlight, .awaitsBandwidth]) }

    /// Resets the slot for a new connection with these flags.
    func open(_ flags: Connection.Flags) {
        unsafe slot.initialize(to: Connection())
        self.flags = flags
    }

    var state: Connection.State {
        @inline(__always) get { unsafe slot.pointee.state }
        @inline(__always) nonmutating set { unsafe slot.pointee.state = newValue }
    }
    var phase: Connection.Phase {
        @inline(__always) get { unsafe slot.pointee.phase }
        @inline(__always) nonmutating set { unsafe slot.pointee.phase = newValue }
    }
    var session: Connection.Session {
        @inline(__always) get { unsafe slot.pointee.session }
        @inline(__always) nonmutating set { unsafe slot.pointee.session = newValue }
    }
    var deadlineMeaning: Connection.Deadline {
        @inline(__always) get { unsafe slot.pointee.deadlineMeaning }
        @inline(__always) nonmutating set { unsafe slot.pointee.deadlineMeaning = newValue }
    }
    var layer: UnsafeMutablePointer<Layer>? {
        @inline(__always) get { unsafe slot.pointee.layer }
        @inline(__always) nonmutating set { unsafe slot.pointee.layer = unsafe newValue }
    }
    var flags: Connection.Flags {
        @inline(__always) get { unsafe slot.pointee.flags }
        @inline(__always) nonmutating set { unsafe slot.pointee.flags = newValue }
    }
    var deadlineMs: UInt64 {
        @inline(__always) get { unsafe slot.pointee.deadlineMs }
        @inline(__always) nonmutating set { unsafe slot.pointee.deadlineMs = newValue }
    }
    var timerMs: UInt64 {
        @inline(__always) get { unsafe slot.pointee.timerMs }
        @inline(__always) nonmutating set { unsafe slot.pointee.timerMs = newValue }
    }
    var input: Input {
        @inline(__always) get { unsafe slot.pointee.input }
        @inline(__always) nonmutating set { unsafe slot.pointee.input = newValue }
    }
    var arriving: UnsafeMutablePointer<ArrivingRequest>? {
        @inline(__always) get { unsafe slot.pointee.arriving }
        @inline(__always) nonmutating set { unsafe slot.pointee.arriving = unsafe newValue }
    }
    var firstBlock: UInt32 {
        @inline(__always) get { unsafe slot.pointee.firstBlock }
        @inline(__always) nonmutating set { unsafe slot.pointee.firstBlock = newValue }
    }
    var lastBlock: UInt32 {
        @inline(__always) get { unsafe slot.pointee.lastBlock }
        @inline(__always) nonmutating set { unsafe slot.pointee.lastBlock = newValue }
    }
    var blockCount: UInt32 {
        @inline(__always) get { unsafe slot.pointee.blockCount }
        @inline(__always) nonmutating set { unsafe slot.pointee.blockCount = newValue }
    }
    var sendCount: UInt32 {
        @inline(__always) get { unsafe slot.pointee.sendCount }
        @inline(__always) nonmutating set { unsafe slot.pointee.sendCount = newValue }
    }
    var firstPending: UInt32 {
        @inline(__always) get { unsafe slot.pointee.firstPending }
        @inline(__always) nonmutating set { unsafe slot.pointee.firstPending = newValue }
    }
    var lastPending: UInt32 {
        @inline(__always) get { unsafe slot.pointee.lastPending }
        @inline(__always) nonmutating set { unsafe slot.pointee.lastPending = newValue }
    }
    var pendingCount: UInt32 {
        @inline(__always) get { unsafe slot.pointee.pendingCount }
        @inline(__always) nonmutating set { unsafe slot.pointee.pendingCount = newValue }
    }
    var deferredBytes: UInt32 {
        @inline(__always) get { unsafe slot.pointee.deferredBytes }
        @inline(__always) nonmutating set { unsafe slot.pointee.deferredBytes = newValue }
    }
    var stream: AnswerStream {
        @inline(__always) get { unsafe slot.pointee.stream }
        @inline(__always) nonmutating set { unsafe slot.pointee.stream = newValue }
    }
    var turnRequests: Int32 {
        @inline(__always) get { unsafe slot.pointee.turnRequests }
        @inline(__always) nonmutating set { unsafe slot.pointee.turnRequests = newValue }
    }
    var turnBytes: Int32 {
        @inline(__always) get { unsafe slot.pointee.turnBytes }
        @inline(__always) nonmutating set { unsafe slot.pointee.turnBytes = newValue }
    }
    var turn: UInt16 {
        @inline(__always) get { unsafe slot.pointee.turn }
        @inline(__always) nonmutating set { unsafe slot.pointee.turn = newValue }
    }
    var revealedTurn: UInt32 {
        @inline(__always) get { unsafe slot.pointee.revealedTurn }
        @inline(__always) nonmutating set { unsafe slot.pointee.revealedTurn = newValue }
    }
}

extension Transport {
    @inline(__always)
    func line(_ number: UInt32) -> Line { unsafe Line(connections, number) }
}
