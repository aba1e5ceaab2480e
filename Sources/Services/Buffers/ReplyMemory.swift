public import Machine
public import Pools
import Safety
import Synchronization
public import Wire

/// One shard's use of client memory for long replies: texts that several replies share, and the
/// limit on how much text one turn renders.
public struct ReplyMemory: ~Copyable {
    /// A value or body longer than this travels as a pointer, so that one message never fills a
    /// mailbox.
    @inlinable public static var inlineBytesMax: Int { 16 * 1024 }
    /// Output longer than this is not copied into blocks.
    @inlinable public static var copiedBytesMax: Int { 64 * 1024 }
    /// The most bytes of long replies that one turn renders from records. Further requests for long
    /// values wait for the next turn.
    @inlinable public static var longBytesPerTurn: Int { 1 << 20 }
    /// How often a waiting read checks for memory.
    @inlinable public static var retryAfterMs: UInt64 { 10 }

    public let client: ClientMemory
    /// The client whose request the shard is working on. It is set where a connection or a message is
    /// served, because replies are made far below.
    public var payer = Tenant.backend
    public var texts = SharedTexts()
    /// When the requests that wait for memory are tried again.
    public var retryMs: UInt64 = 0
    /// Bytes of text that this turn has made.
    public var bytesMade = 0
    @usableFromInline var nowMs: UInt64 = 0
    /// The time of the last refused allocation for which this shard has tried to free memory.
    private var servedMs: UInt64 = 0
    private let otherShards: [Waker]

    public init(_ client: ClientMemory, otherShards: [Waker]) {
        self.client = client
        self.otherShards = otherShards
    }

    @inlinable
    public mutating func beginTurn(nowMs: UInt64) {
        self.nowMs = nowMs
        bytesMade = 0
    }

    /// Counts a buffer for `tenant`, if it is admitted. Long texts that are kept only for the next
    /// reader are dropped first.
    public mutating func reserve(_ bytes: Int) -> Bool {
        dropUnusedTexts(for: bytes)
        return client.takeBuffer(bytes, for: payer)
    }

    /// Whether `tenant` may have further bytes. If not, the caller refuses or delays it.
    public mutating func admits(_ bytes: Int) -> Bool {
        dropUnusedTexts(for: bytes)
        if client.admits(bytes, for: payer) { return true }
        callForRoom()
        return false
    }

    /// Called before client memory is reserved, so that no request is refused for texts that nobody reads.
    public mutating func dropUnusedTexts(for bytes: Int) {
        if !texts.isEmpty, !client.hasRoom(bytes + client.reserveBytes) {
            texts.dropUnused(nowMs: nowMs)
        }
    }

    /// A long text: the copy that is being sent to other clients, or a new one. Nil: client memory
    /// is used up, or `mayWait` is set and this turn's budget for long text is used up.
    public mutating func sharedText(
        _ name: SharedTexts.Name, count: Int, isNeeded: Bool = false, mayWait: Bool = false,
        _ write: (inout ByteWriter) -> Void
    ) -> SharedBytes? {
        if let known = texts.find(name) { return known }
        if mayWait, hasMadeEnoughText() { return nil }
        dropUnusedTexts(for: count)
        var made = SharedBytes.make(count, countedIn: client, for: payer, write)
        if made == nil {
            callForRoom()
            guard isNeeded else { return nil }
            made = SharedBytes(count, countedIn: client, write)
        }
        guard let made else { return nil }
        countRendering(count)
        texts.add(name, made, nowMs: nowMs)
        return made
    }

    /// Whether this turn's budget for long text is used up. Waiting requests are then tried again
    /// in the next turn.
    public mutating func hasMadeEnoughText() -> Bool {
        guard bytesMade >= Self.longBytesPerTurn else { return false }
        retryMs = nowMs
        return true
    }

    /// Charges work on a long value to this turn.
    public mutating func countRendering(_ bytes: Int) { bytesMade += bytes }

    // MARK: When memory is short

    /// Memory was refused: wakes the other shards, so that they close connections that have stopped
    /// reading.
    public func callForRoom() {
        client.shared.value.wantedMs.store(nowMs, ordering: .relaxed)
        // Refusals may come faster than `retryAfterMs`. They must not postpone the next wake-up.
        let called = client.shared.value.calledMs.load(ordering: .relaxed)
        guard nowMs >= called + Self.retryAfterMs else { return }
        client.shared.value.calledMs.store(nowMs, ordering: .relaxed)
        for shard in otherShards { shard.wake() }
    }

    /// Whether any shard has refused an allocation since `answerCall`. The refusal may be old,
    /// because on a busy machine a shard is scheduled late.
    public var isWanted: Bool {
        client.shared.value.wantedMs.load(ordering: .relaxed) > servedMs
    }

    /// Drops unused texts, and takes all refusals so far as handled.
    public mutating func answerCall() {
        servedMs = client.shared.value.wantedMs.load(ordering: .relaxed)
        if !texts.isEmpty { texts.dropUnused(nowMs: nowMs) }
    }
}
