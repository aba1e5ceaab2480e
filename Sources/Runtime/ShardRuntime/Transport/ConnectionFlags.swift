import Machine
public import Safety

extension ConnectionSlot {
    /// Facts about a connection that can hold at the same time. They share a word, so that a hot
    /// path tests several of them with one mask.
    ///
    /// Any file may test them. Only this one changes them, in the methods that follow.
    @usableFromInline package struct Flags: OptionSet {
        @usableFromInline package let rawValue: UInt32

        @inlinable package init(rawValue: UInt32) { self.rawValue = rawValue }

        /// Serve no more requests, and close once everything is sent.
        @inlinable package static var closeAfterReply: Self { Self(rawValue: 1 << 0) }
        /// The peer has closed its sending direction.
        @inlinable package static var peerEnded: Self { Self(rawValue: 1 << 1) }
        @inlinable package static var sendInFlight: Self { Self(rawValue: 1 << 2) }
        /// The connection will go on without new input: its `resumption` is not `none`.
        @inlinable package static var runnable: Self { Self(rawValue: 1 << 3) }
        /// The second bit of `resumption`.
        fileprivate static var scheduled: Self { Self(rawValue: 1 << 4) }
        /// So much input is unread that the node has stopped reading from the peer.
        static var receivePaused: Self { Self(rawValue: 1 << 5) }
        /// Over its `ConnectionLimit`: its first request gets a 503.
        @inlinable package static var refused: Self { Self(rawValue: 1 << 6) }
        /// A request for a stream waits until the node has loaded.
        @inlinable package static var awaitsLoading: Self { Self(rawValue: 1 << 7) }
        /// The streamed reply has no chunks: for HTTP/1.0 it ends when the connection closes.
        @inlinable package static var unframed: Self { Self(rawValue: 1 << 8) }
        /// Earlier requests wait for replies from other threads, so later replies are buffered
        /// until those arrive.
        @inlinable package static var defersReplies: Self { Self(rawValue: 1 << 9) }
        /// Later requests wait for a pending reply: its `replyWait` is not `none`.
        @inlinable package static var awaitsReply: Self { Self(rawValue: 1 << 10) }
        /// The second bit of `replyWait`, which is then `blocked`.
        @inlinable package static var blocked: Self { Self(rawValue: 1 << 11) }
        /// The connection's input waits for other nodes: see `ClusterWait`.
        @inlinable package static var awaitsCluster: Self { Self(rawValue: 1 << 12) }
        /// Input waits, and the connection stays open, until a feature goes on.
        static var inputHeld: Self { Self(rawValue: 1 << 13) }
        /// A plain connection under `--tls-only`. Replies direct the client to TLS.
        @inlinable package static var needsTLS: Self { Self(rawValue: 1 << 14) }
        /// The write that the next request's `X-Needletail-Token` names has arrived.
        fileprivate static var hasWrite: Self { Self(rawValue: 1 << 15) }
        /// A pending reply may be that of a write to an ordered table. More such writes can follow
        /// at once, but any other request would overtake it.
        @inlinable package static var hasOrderedWrite: Self { Self(rawValue: 1 << 16) }
        /// The next request may say who pays for the connection.
        @inlinable package static var needsTenant: Self { Self(rawValue: 1 << 17) }
        /// `--log-level` is `debug`: each request is recorded, so that its refusal can be logged.
        @inlinable package static var logsRefusals: Self { Self(rawValue: 1 << 18) }
    }

    /// Holds a slot's flags, so that no other file can set them.
    @usableFromInline struct FlagWord {
        @usableFromInline fileprivate(set) var flags: Flags = []
    }
}

extension Connection {
    @inlinable package var flags: ConnectionSlot.Flags {
        @inline(__always) get { slot.value.flagWord.flags }
    }

    @inline(__always)
    fileprivate func insert(_ flags: ConnectionSlot.Flags) {
        slot.value.flagWord.flags.formUnion(flags)
    }

    @inline(__always)
    fileprivate func remove(_ flags: ConnectionSlot.Flags) {
        slot.value.flagWord.flags.subtract(flags)
    }

    /// Removes a flag, and returns whether it was set.
    @inline(__always)
    private func take(_ flag: ConnectionSlot.Flags) -> Bool {
        let wasSet = flags.contains(flag)
        remove(flag)
        return wasSet
    }

    // MARK: Opening

    /// Begins a new connection in a free slot. The slot may still be in a queue from its previous
    /// connection, and it stays there.
    func open() {
        invariant(state == .free, "a slot is given to a second connection")
        let keptFlags = flags.intersection(.runnable)
        slot.value = ConnectionSlot(queueMarks: slot.value.queueMarks)
        slot.value.state = .open
        insert(keptFlags)
    }

    /// The node has no capacity for the new connection.
    func markOverLimit() { insert(.refused) }

    /// The connection has begun without TLS, although the node demands it.
    func markLackingTLS() { insert(.needsTLS) }

    /// A new HTTP/2 stream is treated as the connection that carries it.
    package func inheritSettings(from parent: Connection) {
        insert(parent.flags.intersection([.needsTLS, .logsRefusals]))
        didAccept(on: parent.listener)
    }

    /// Follows the node's log level.
    package func logRefusals(_ isOn: Bool) {
        if isOn { insert(.logsRefusals) } else { remove(.logsRefusals) }
    }

    /// The connection's next request may say who pays for it.
    package func expectTenant() { insert(.needsTenant) }

    /// The client has identified itself, so its later requests need not be examined for that.
    package func settleTenant() { remove(.needsTenant) }

    // MARK: Ending

    /// Serves no more input, and closes the connection once its output has left.
    public func closeAfterReply() { insert(.closeAfterReply) }

    /// Takes `closeAfterReply` back, because the connection has a use after the present request.
    package func keepOpenAfterReply() { remove(.closeAfterReply) }

    /// Begins a reply without chunks, which the end of the connection ends.
    package func beginUnframedReply() { insert([.unframed, .closeAfterReply]) }

    /// Records that the client has closed its sending direction.
    public func markPeerEnded() { insert(.peerEnded) }

    // MARK: Sending and receiving

    /// A send has begun, and its completion will follow.
    @inline(__always) func didBeginSend() { insert(.sendInFlight) }

    @inline(__always) func didCompleteSend() { remove(.sendInFlight) }

    /// True: the caller must stop reading from the peer. False: it has stopped already.
    func beginReceivePause() -> Bool {
        guard !flags.contains(.receivePaused) else { return false }
        insert(.receivePaused)
        return true
    }

    /// True: reading was paused, and the caller must start it again.
    func endReceivePause() -> Bool { take(.receivePaused) }

    // MARK: The order of replies

    /// Output goes behind a pending reply from now on.
    @inline(__always) func deferReplies() { insert(.defersReplies) }

    /// Output goes straight to the connection: no reply is pending, or the first one is written now.
    @inline(__always) func stopDeferringReplies() { remove(.defersReplies) }

    /// The reply that has just become pending may be that of a write to an ordered table.
    package func didSubmitOrderedWrite() { insert(.hasOrderedWrite) }

    /// All earlier requests have run, so the next one can't overtake an ordered write.
    package func didFinishOrderedWrites() { remove(.hasOrderedWrite) }

    // MARK: Why input waits
    //
    // These reasons are independent: a feature may hold input while a reply is pending, for example.

    /// Whether later requests wait for a pending reply.
    enum ReplyWait {
        case none
        /// See `Shard.pauseRequests(of:until:)`.
        case paused
        /// The reply is that of a blocking Redis command, such as BLPOP, and may never come.
        case blocked
    }

    var replyWait: ReplyWait {
        guard flags.contains(.awaitsReply) else { return .none }
        return flags.contains(.blocked) ? .blocked : .paused
    }

    func beginReplyWait() { insert(.awaitsReply) }

    /// The reply that the connection waits for is that of a blocking command.
    package func didBlock() {
        invariant(replyWait != .none, "a blocking command has not paused its connection")
        insert(.blocked)
    }

    /// The connection no longer counts as blocked, even if its reply has yet to be delivered.
    package func didUnblock() { remove(.blocked) }

    func endReplyWait() { remove([.awaitsReply, .blocked]) }

    func beginClusterWait() { insert(.awaitsCluster) }

    /// False: the connection did not wait, because it has taken over the slot of one that did.
    func endClusterWait() -> Bool { take(.awaitsCluster) }

    /// The wait for the write that the next request's token names is over.
    package func didAwaitWrite() { insert(.hasWrite) }

    /// Whether the next request has already waited for its token's write. It is true only once.
    package func takeAwaitedWrite() -> Bool { take(.hasWrite) }

    package func beginLoadingWait() { insert(.awaitsLoading) }

    /// True: a request has waited for the node to load.
    package func endLoadingWait() -> Bool { take(.awaitsLoading) }

    /// While this is set, the input waits and the connection stays open.
    public var isInputHeld: Bool {
        get { flags.contains(.inputHeld) }
        nonmutating set { if newValue { insert(.inputHeld) } else { remove(.inputHeld) } }
    }

    // MARK: Going on without new input

    /// Who will let the connection go on. It waits in at most one place.
    enum Resumption {
        case none
        /// The `RunQueue`, in the next turn.
        case queued
        /// The `Scheduler`, when it is the turn of the connection's tenant.
        case scheduled
    }

    var resumption: Resumption {
        guard flags.contains(.runnable) else { return .none }
        return flags.contains(.scheduled) ? .scheduled : .queued
    }

    /// True: the caller must give the connection to the scheduler. False: it is resumed anyway.
    func enterScheduler() -> Bool {
        guard resumption == .none else { return false }
        insert([.runnable, .scheduled])
        return true
    }

    /// The scheduler has granted the connection its turn, or the connection has closed before that.
    func leaveScheduler() {
        invariant(resumption != .none, "the scheduler has a connection that does not wait")
        remove([.runnable, .scheduled])
    }
}

/// Connections that go on in the next turn without new input, such as those that have used up their
/// share of this one.
///
/// It is in this file because its mark is the flag `runnable`, which each request tests together with
/// the other reasons to wait.
struct RunQueue: ~Copyable {
    private let slots: ImmortalArray<ConnectionSlot>
    private var numbers: IndexQueue

    init(of slots: ImmortalArray<ConnectionSlot>) throws(SystemError) {
        numbers = try IndexQueue(capacity: slots.count)
        self.slots = slots
    }

    var count: Int { @inline(__always) get { numbers.count } }

    /// Does nothing if the connection is resumed anyway.
    @inline(__always)
    mutating func append(_ connection: Connection) {
        guard !connection.flags.contains(.runnable) else { return }
        connection.insert(.runnable)
        numbers.append(connection.number)
    }

    /// The connection may have closed since it was queued.
    @inline(__always)
    mutating func popFirst() -> Connection? {
        guard let number = numbers.popFirst() else { return nil }
        let connection = Connection(slots, number)
        invariant(connection.resumption == .queued, "the run queue has an unmarked connection")
        connection.remove(.runnable)
        return connection
    }
}
