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
    public var texts = SharedTexts()
    /// When the requests that wait for memory are tried again.
    public private(set) var retryMs: UInt64 = 0
    /// Bytes of text that this turn has made.
    public private(set) var renderedBytes = 0
    private var nowMs: UInt64 = 0
    /// The time of the last refused allocation for which this shard has tried to free memory.
    private var servedMs: UInt64 = 0
    private let otherShards: [Waker]

    public init(_ client: ClientMemory, otherShards: [Waker]) {
        self.client = client
        self.otherShards = otherShards
    }

    public mutating func beginTurn(nowMs: UInt64) {
        self.nowMs = nowMs
        renderedBytes = 0
    }

    /// Counts a buffer for `tenant`, if it is admitted. Long texts that are kept only for the next
    /// reader are dropped first.
    public mutating func tryAcquire(_ bytes: Int, for tenant: Tenant) -> Bool {
        dropUnusedTexts(for: bytes)
        return client.tryAcquireBuffer(bytes, for: tenant)
    }

    /// Reserves more bytes; see `HeldBytes.tryGrow`. A refusal makes the shards free memory.
    public mutating func tryGrow(_ held: HeldBytes, by bytes: Int, isNeeded: Bool = false) -> Bool {
        dropUnusedTexts(for: bytes)
        if held.tryGrow(by: bytes, isNeeded: isNeeded) { return true }
        if !held.isOverShare { signalMemoryPressure() }
        return false
    }

    /// Whether `tenant` may have further bytes. If not, the caller refuses or delays it.
    public mutating func admits(_ bytes: Int, for tenant: Tenant) -> Bool {
        dropUnusedTexts(for: bytes)
        if client.admits(bytes, for: tenant) { return true }
        signalMemoryPressure()
        return false
    }

    /// Called before client memory is reserved, so that no request is refused for texts that nobody reads.
    public mutating func dropUnusedTexts(for bytes: Int) {
        if !texts.isEmpty, !client.hasCapacity(for: bytes + client.reserveBytes) {
            texts.dropUnused(nowMs: nowMs)
        }
    }

    /// A long text: the copy that is being sent to other clients, or a new one. Nil: client memory
    /// is used up, or `mayWait` is set and this turn's budget for long text is used up.
    public mutating func sharedText(
        _ name: SharedTexts.Name, count: Int, for tenant: Tenant, isNeeded: Bool = false,
        mayWait: Bool = false,
        _ write: (inout ByteWriter) -> Void
    ) -> SharedBytes? {
        if let known = texts.find(name) { return known }
        if mayWait, isRenderBudgetSpent() { return nil }
        dropUnusedTexts(for: count)
        var made = SharedBytes.make(count, countedIn: client, for: tenant, write)
        if made == nil {
            signalMemoryPressure()
            guard isNeeded else { return nil }
            made = SharedBytes(count, countedIn: client, write)
        }
        guard let made else { return nil }
        chargeRenderBudget(count)
        texts.add(name, made, nowMs: nowMs)
        return made
    }

    /// Whether this turn's budget for long text is used up. Waiting requests are then tried again
    /// in the next turn.
    public mutating func isRenderBudgetSpent() -> Bool {
        guard renderedBytes >= Self.longBytesPerTurn else { return false }
        retryMs = nowMs
        return true
    }

    /// Charges work on a long value to this turn.
    public mutating func chargeRenderBudget(_ bytes: Int) { renderedBytes += bytes }

    // MARK: When memory is short

    /// The first request begins to wait. If only the turn's budget stops it, it need not pause.
    public mutating func scheduleRetry() {
        if retryMs != nowMs { retryMs = nowMs + Self.retryAfterMs }
    }

    /// Whether the waiting requests are tried again now, and then with a new budget if `renewsBudget`.
    public mutating func beginRetry(renewsBudget: Bool) -> Bool {
        guard nowMs >= retryMs else { return false }
        retryMs = nowMs + Self.retryAfterMs
        if renewsBudget { renderedBytes = 0 }
        return true
    }

    /// Memory was refused: wakes the other shards, so that they close connections that have stopped
    /// reading.
    public func signalMemoryPressure() {
        client.shared.value.lastRefusalMs.store(nowMs, ordering: .relaxed)
        // Refusals may come faster than `retryAfterMs`. They must not postpone the next wake-up.
        let called = client.shared.value.lastWakeMs.load(ordering: .relaxed)
        guard nowMs >= called + Self.retryAfterMs else { return }
        client.shared.value.lastWakeMs.store(nowMs, ordering: .relaxed)
        for shard in otherShards { shard.wake() }
    }

    /// Whether any shard has refused an allocation since `handleMemoryPressure`. The refusal may be
    /// old, because on a busy machine a shard is scheduled late.
    public var hasMemoryPressure: Bool {
        client.shared.value.lastRefusalMs.load(ordering: .relaxed) > servedMs
    }

    /// Drops unused texts, and marks all refusals so far as handled.
    public mutating func handleMemoryPressure() {
        servedMs = client.shared.value.lastRefusalMs.load(ordering: .relaxed)
        if !texts.isEmpty { texts.dropUnused(nowMs: nowMs) }
    }
}
