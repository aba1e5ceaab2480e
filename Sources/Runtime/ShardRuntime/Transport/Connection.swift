public import Safety

/// A connection to a client, as the rest of the node sees it: the number of its slot, and the slot
/// itself.
///
/// It is valid while the slot is taken. Code that needs a connection after the call keeps its
/// `number` and calls `Transport.connection` again.
public struct Connection: BitwiseCopyable {
    /// Names the connection on its shard, until it is closed.
    public let number: UInt32
    @usableFromInline let slot: ImmortalArray<ConnectionSlot>.Entry

    @inlinable @inline(__always)
    init(_ slots: ImmortalArray<ConnectionSlot>, _ number: UInt32) {
        self.number = number
        slot = slots.entry(Int(number))
    }

    /// Whether the `CommandServer` serves the connection.
    @inlinable package var sendsCommands: Bool {
        if case .resp = session { true } else { false }
    }

    /// The slot of its handler, if a feature serves the connection.
    package var handlerID: HandlerID? {
        guard case .handler(let id) = session else { return nil }
        return id
    }

    /// Whether the connection is an HTTP event stream. Further input from its client is ignored.
    var isEventStream: Bool {
        @inline(__always) get {
            guard case .events = stream else { return false }
            if case .http = session { return true }
            return false
        }
    }

    /// False where either side may send at any time. Other connections can be closed
    /// between a reply and the next request.
    var isRequestReply: Bool {
        @inline(__always) get {
            switch session {
            case .http2, .handler: false
            case .unknown, .http, .resp: true
            }
        }
    }

    /// The connection has used up its share of a turn, and will probably do so again.
    var isGreedy: Bool { @inline(__always) get { slot.value.isGreedy } }

    /// A send waits for the client, or for the link.
    package var isSending: Bool { flags.contains(.sendInFlight) || awaitsBandwidth }

    @inlinable package var state: ConnectionSlot.State {
        @inline(__always) get { slot.value.state }
    }
    /// No input is served while it is `streaming`.
    @inlinable public var phase: ConnectionSlot.Phase {
        @inline(__always) get { slot.value.phase }
        @inline(__always) nonmutating set { slot.value.phase = newValue }
    }
    @inlinable package var session: ConnectionSlot.Session {
        @inline(__always) get { slot.value.session }
        @inline(__always) nonmutating set { slot.value.session = newValue }
    }
    /// What the present deadline is for.
    @inlinable public var deadlineMeaning: ConnectionSlot.Deadline {
        @inline(__always) get { slot.value.deadlineMeaning }
        @inline(__always) nonmutating set { slot.value.deadlineMeaning = newValue }
    }
    var layer: LayerID? {
        @inline(__always) get { slot.value.layer }
        @inline(__always) nonmutating set { slot.value.layer = newValue }
    }
    @inlinable package var deadlineMs: UInt64 {
        @inline(__always) get { slot.value.deadlineMs }
        @inline(__always) nonmutating set { slot.value.deadlineMs = newValue }
    }
    @inlinable var timerMs: UInt64 {
        @inline(__always) get { slot.value.timerMs }
        @inline(__always) nonmutating set { slot.value.timerMs = newValue }
    }
    @inlinable package var input: Input {
        @inline(__always) get { slot.value.input }
        @inline(__always) nonmutating set { slot.value.input = newValue }
    }
    @inlinable package var arrivingNumber: UInt32? {
        @inline(__always) get { slot.value.arriving }
        @inline(__always) nonmutating set { slot.value.arriving = newValue }
    }
    @inlinable package var firstBlock: UInt32 {
        @inline(__always) get { slot.value.firstBlock }
        @inline(__always) nonmutating set { slot.value.firstBlock = newValue }
    }
    @inlinable var lastBlock: UInt32 {
        @inline(__always) get { slot.value.lastBlock }
        @inline(__always) nonmutating set { slot.value.lastBlock = newValue }
    }
    @inlinable package var blockCount: UInt32 {
        @inline(__always) get { slot.value.blockCount }
        @inline(__always) nonmutating set { slot.value.blockCount = newValue }
    }
    @inlinable package var sendCount: UInt32 {
        @inline(__always) get { slot.value.sendCount }
        @inline(__always) nonmutating set { slot.value.sendCount = newValue }
    }
    var firstPending: UInt32 {
        @inline(__always) get { slot.value.firstPending }
        @inline(__always) nonmutating set { slot.value.firstPending = newValue }
    }
    @inlinable package var lastPending: UInt32 {
        @inline(__always) get { slot.value.lastPending }
        @inline(__always) nonmutating set { slot.value.lastPending = newValue }
    }
    @inlinable package var pendingCount: UInt32 {
        @inline(__always) get { slot.value.pendingCount }
        @inline(__always) nonmutating set { slot.value.pendingCount = newValue }
    }
    @inlinable package var deferredBytes: UInt32 {
        @inline(__always) get { slot.value.deferredBytes }
        @inline(__always) nonmutating set { slot.value.deferredBytes = newValue }
    }
    @inlinable package var stream: ReplyStream {
        @inline(__always) get { slot.value.stream }
        @inline(__always) nonmutating set { slot.value.stream = newValue }
    }
    @inlinable package var turnRequests: Int32 {
        @inline(__always) get { slot.value.turnRequests }
        @inline(__always) nonmutating set { slot.value.turnRequests = newValue }
    }
    @inlinable var turnBytes: Int32 {
        @inline(__always) get { slot.value.turnBytes }
        @inline(__always) nonmutating set { slot.value.turnBytes = newValue }
    }
    var turn: UInt16 {
        @inline(__always) get { slot.value.turn }
        @inline(__always) nonmutating set { slot.value.turn = newValue }
    }
    @inlinable package var revealedCommit: UInt32 {
        @inline(__always) get { slot.value.revealedCommit }
        @inline(__always) nonmutating set { slot.value.revealedCommit = newValue }
    }
}

extension Transport {
    /// The connection that has this number now.
    @inlinable @inline(__always)
    public func connection(_ number: UInt32) -> Connection { Connection(connections, number) }
}
