package import Buffers
import Compression
package import HTTP2
public import Machine
import Monitoring
package import Pools
public import Safety
import Synchronization
package import Wire

/// Sockets and the bytes that flow through them: the driver, a slot for each connection, deadlines,
/// input that no protocol has consumed yet, and output that has not been sent yet.
///
/// It knows nothing of what the bytes mean. The shard serves the protocols.
///
/// Each part keeps its state private. The extensions of `Shard` in this folder tell the parts what
/// has happened, and call the driver.
public struct Transport: ~Copyable {
    /// An atomic cannot move, so `Shard` is passed by address. See docs/internals/compiler-workarounds.md.
    private let pinned = Atomic(false)
    @usableFromInline package let driver: Driver
    @usableFromInline let connections: ImmortalArray<ConnectionSlot>
    package let slotCount: Int
    private var freeSlots: FreeSlots
    var counts = ConnectionCounts()

    var charges = ConnectionCharges()
    var claims = PoolClaims()
    var bufferCharges = BufferCharges()
    var sessionEviction = SessionEviction()
    /// The pause between two searches for stalled connections.
    var stalledScanPause = ScanPause()
    var unreadInput = UnreadInput()

    @usableFromInline package internal(set) var pool: BlockPool
    /// Memory for long replies.
    var memoryQueue = MemoryWaitQueue()
    /// Parts of output that refer to a shared text instead of holding bytes of their own.
    var longLinks: Slab<LongLink>
    /// Compresses replies in pieces.
    var compressor = PieceCompressor()
    var compressionBudget = CompressionBudget()
    /// Blocks of the pool that hold unread input.
    private var inputBlockCount = 0
    var memoryRelease = MemoryRelease()

    @usableFromInline var timers: TimerWheel
    var runnable: RunQueue
    /// Connections with output to send after the commit point.
    @usableFromInline package var dirty: OutputQueue
    var corked: CorkQueue
    /// HTTP/2 connections with frames to send, and proxied sessions whose flows have something to do.
    var awaitingFrames: OutputQueue
    /// Set with `--bandwidth`. Hot paths ask `isPaced`, which retains nothing.
    package private(set) var pacer: Pacer!
    package private(set) var isPaced = false

    var layers: Layers
    package let frameBuffer = HTTP2FrameBuffer()
    /// Tells a connection that begins with an inline command from one that begins with a request.
    package let commandNames = CommandLookup.make()
    /// The certificate, if there is one.
    let certificates: Certificates?
    /// Scratch buffers for decrypted input and for outgoing frames. Their contents are valid within
    /// one call only.
    let plaintextScratch = unsafe OwnedBytes(uninitializedCount: BlockPool.blockBytes)
    package let frameScratch = unsafe OwnedBytes(uninitializedCount: BlockPool.blockBytes)

    var listeners = ListeningSockets()
    var heldSockets = HeldSockets()
    var firstRequestWait = FirstRequestWait()
    var drain = Drain()

    static func make(
        driver: Driver, slotCount: Int, capacities: Capacities, certificates: Certificates?,
        nowMs: UInt64
    ) throws(SystemError) -> Transport {
        let pool = try BlockPool.make(
            byteCountMax: capacities.blockPoolBytes, extraLinks: capacities.longParts)
        let timers = try TimerWheel(capacity: slotCount, nowMs: nowMs)
        let connections = try unsafe ImmortalArray<ConnectionSlot>(zeroes: slotCount)
        let freeSlots = try FreeSlots(count: slotCount)
        let runnable = try RunQueue(of: connections)
        let dirty = try OutputQueue(of: connections, mark: .flush)
        let corked = try CorkQueue(of: connections)
        let awaitingFrames = try OutputQueue(of: connections, mark: .frames)
        return Transport(
            driver: driver, slotCount: slotCount, pool: pool, timers: timers,
            connections: connections, freeSlots: freeSlots, runnable: runnable, dirty: dirty,
            corked: corked, awaitingFrames: awaitingFrames, certificates: certificates,
            longPartsMax: capacities.longParts)
    }

    private init(
        driver: Driver, slotCount: Int, pool: consuming BlockPool, timers: consuming TimerWheel,
        connections: ImmortalArray<ConnectionSlot>, freeSlots: consuming FreeSlots,
        runnable: consuming RunQueue, dirty: consuming OutputQueue, corked: consuming CorkQueue,
        awaitingFrames: consuming OutputQueue, certificates: Certificates?, longPartsMax: Int
    ) {
        self.driver = driver
        self.slotCount = slotCount
        self.pool = pool
        self.timers = timers
        self.connections = connections
        self.freeSlots = freeSlots
        self.runnable = runnable
        self.dirty = dirty
        self.corked = corked
        self.awaitingFrames = awaitingFrames
        self.certificates = certificates
        longLinks = Slab(countMax: longPartsMax)
        layers = Layers(connectionsMax: slotCount)
    }

    /// Call before the first connection, if the node runs with `--bandwidth`.
    mutating func limitBandwidth(with pacer: Pacer) {
        self.pacer = pacer
        isPaced = true
    }

    // MARK: Slots

    /// A slot for one more connection, or nil when all are taken.
    mutating func acquireSlot(isStream: Bool) -> Connection? {
        guard let number = freeSlots.acquire(isStream: isStream) else { return nil }
        return connection(number)
    }

    mutating func releaseSlot(_ connection: Connection) {
        invariant(connection.state == .free, "the slot of a connection in use is freed")
        freeSlots.release(connection.number)
    }

    /// Sends the connection's output after the commit point.
    @inlinable @inline(__always)
    package mutating func scheduleFlush(_ connection: Connection) { dirty.append(connection) }

    /// Who pays for what the connection holds.
    package func tenant(of connection: Connection) -> Tenant { charges[connection].tenant }

    /// Every slot that was ever taken: connections that are open, and free ones between them. Check a
    /// connection's `state` first: a slot that is set aside for an HTTP/2 stream is all zeros, which
    /// reads as a RESP session.
    public var connectionNumbers: Range<UInt32> { freeSlots.touched }

    // MARK: Memory

    /// A block for bytes that have arrived; nil: input has used up its part of the pool.
    mutating func acquireInputBlock() -> UInt32? {
        guard inputBlockCount < pool.capacity / ShardSettings.inputShare,
            let block = pool.allocate(mayUseReserve: false)
        else { return nil }
        inputBlockCount += 1
        return block
    }

    mutating func releaseInputBlock(_ block: UInt32) {
        invariant(inputBlockCount > 0, "a block of input is released twice")
        pool.release(block)
        inputBlockCount -= 1
    }

    /// Unused frames of events were freed, so the heap is trimmed when this release of memory ends.
    package mutating func didFreeFrames() { memoryRelease.didFreeFrames() }
}
