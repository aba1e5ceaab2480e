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
/// It is safe because only code marked `unsafe` can add an HTTP/2 stream or let its session free
/// one. That code must then end the stream's connection at once, which removes it from `streams`.
@safe public struct Transport: ~Copyable {
    /// An atomic cannot move, so `Shard` is passed by address. See docs/internals/compiler-workarounds.md.
    private let pinned = Atomic(false)
    @usableFromInline package let driver: Driver
    @usableFromInline let connections: ImmortalArray<ConnectionSlot>
    package let slotCount: Int
    /// Numbers of slots that were used and are free again. Slots from `untouchedSlots` on were never used.
    let freeSlots: ImmortalArray<UInt32>
    var freeCount = 0
    var untouchedSlots = 0
    /// Unused slots below `untouchedSlots`, which are set aside for HTTP/2 streams.
    var streamRun: Range<Int> = 0..<0
    /// Open sockets.
    var openCount = 0
    /// Those of them that the driver is closing.
    var closingCount = 0
    /// Connections over `--max-connections`, which stay open until they get their error reply.
    var refusedCount = 0
    /// One for each slot that was ever taken.
    var charges: [ConnectionCharge] = []
    var claims = PoolClaims()
    var unreadInput = UnreadInput()

    @usableFromInline package internal(set) var pool: BlockPool
    /// Memory for long replies.
    var memoryQueue = MemoryWaitQueue()
    /// Parts of output that refer to a shared text instead of holding bytes of their own.
    var longLinks: Slab<LongLink>
    /// Compresses replies in pieces. `compressedBytes` counts its input during `compressionTurn`.
    var compressor = PieceCompressor()
    var compressionTurn: UInt32 = 0
    var compressedBytes = 0
    /// Blocks of the pool that hold unread input.
    var inputBlocks = 0
    /// When unused memory is next released; nil while there is none.
    var releaseDueMs: UInt64?
    package var freedFrames = 0

    @usableFromInline var timers: TimerWheel
    /// Connections with unread input that have used up their share of the turn.
    var runnable: IndexQueue
    /// Connections with output to send.
    @usableFromInline package var dirty: IndexQueue
    /// Connections whose short replies wait for the next ones, and until when.
    var corked: IndexQueue
    var corkDueMs: UInt64?
    /// Set with `--bandwidth`. Hot paths ask `isPaced`, which retains nothing.
    package var pacer: Pacer! { didSet { isPaced = pacer != nil } }
    package private(set) var isPaced = false

    /// HTTP/2 connections with frames to send.
    var awaitingFrames: IndexQueue
    /// The HTTP/2 stream of each connection that has `streamLayer`.
    var streams: [HTTP2Stream?] = unsafe []
    var layers: Slab<Layer>
    let streamLayer: LayerID
    package let frameBuffer = HTTP2FrameBuffer()
    /// Tells a connection that begins with an inline command from one that begins with a request.
    package let commandNames = CommandLookup.make()
    /// The certificate, if there is one.
    let certificates: Certificates?
    /// Scratch buffers for decrypted input and for outgoing frames. Their contents are valid within
    /// one call only.
    let plaintextScratch = unsafe OwnedBytes(uninitializedCount: BlockPool.blockBytes)
    package let frameScratch = unsafe OwnedBytes(uninitializedCount: BlockPool.blockBytes)

    /// The listening sockets of the shard that accepts: the main one, and the further ones.
    var listenerFDs = [Int32](repeating: -1, count: Self.listenersMax)
    var acceptRetryMs: UInt64? = nil
    var isAccepting = true
    var restart = Restart()
    /// The shard accepts no more connections and requests.
    var isDraining = false
    /// The connections that the drain has not reached yet.
    var undrained: Range<UInt32> = 0..<0
    /// When the next check for stalled connections is due.
    var stalledCheckMs: UInt64 = 0

    static let listenersMax = ListenerKind.firstOfFeatures + ListenerKind.featuresMax
    /// HTTP/2 streams get their slots in runs of this length. So the sockets lie close together,
    /// and the driver's table of them touches few pages.
    private static let streamRunSlots = 4096

    static func make(
        driver: Driver, slotCount: Int, capacities: Capacities, certificates: Certificates?,
        nowMs: UInt64
    ) throws(SystemError) -> Transport {
        let pool = try BlockPool.make(
            byteCountMax: capacities.blockPoolBytes, extraLinks: capacities.longParts)
        let timers = try TimerWheel(capacity: slotCount, nowMs: nowMs)
        let connections = try unsafe ImmortalArray<ConnectionSlot>(zeroes: slotCount)
        let freeSlots = try unsafe ImmortalArray<UInt32>(zeroes: slotCount)
        let runnable = try IndexQueue(capacity: slotCount)
        let dirty = try IndexQueue(capacity: slotCount)
        let corked = try IndexQueue(capacity: slotCount)
        let awaitingFrames = try IndexQueue(capacity: slotCount)
        return Transport(
            driver: driver, slotCount: slotCount, pool: pool, timers: timers,
            connections: connections, freeSlots: freeSlots, runnable: runnable, dirty: dirty,
            corked: corked, awaitingFrames: awaitingFrames, certificates: certificates,
            longPartsMax: capacities.longParts)
    }

    private init(
        driver: Driver, slotCount: Int, pool: consuming BlockPool, timers: consuming TimerWheel,
        connections: ImmortalArray<ConnectionSlot>, freeSlots: ImmortalArray<UInt32>,
        runnable: consuming IndexQueue, dirty: consuming IndexQueue, corked: consuming IndexQueue,
        awaitingFrames: consuming IndexQueue, certificates: Certificates?, longPartsMax: Int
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
        var layers = Slab<Layer>(countMax: slotCount + 1)
        streamLayer = layers.insert(Layer(.stream))!
        self.layers = layers
    }

    // MARK: Slots

    /// A slot for one more connection, or nil when all are taken.
    mutating func acquireSlot(isStream: Bool) -> Connection? {
        if freeCount > 0 {
            freeCount -= 1
            return connection(freeSlots[freeCount])
        }
        if isStream, streamRun.isEmpty {
            streamRun = untouchedSlots..<min(slotCount, untouchedSlots + Self.streamRunSlots)
            untouchedSlots = streamRun.upperBound
        }
        if isStream || untouchedSlots == slotCount {
            return streamRun.popFirst().map { connection(UInt32($0)) }
        }
        untouchedSlots += 1
        return connection(UInt32(untouchedSlots - 1))
    }

    mutating func releaseSlot(_ connection: Connection) {
        invariant(freeCount < untouchedSlots, "a connection's slot is freed twice")
        freeSlots[freeCount] = connection.number
        freeCount += 1
    }

    /// Sends the connection's output after the commit point.
    @inlinable @inline(__always)
    package mutating func scheduleFlush(_ connection: Connection) {
        guard !connection.flags.contains(.dirty) else { return }
        connection.flags.insert(.dirty)
        dirty.append(connection.number)
    }

    /// Who pays for what the connection holds.
    package func tenant(of connection: Connection) -> Tenant {
        charges[Int(connection.number)].tenant
    }

    /// Every slot that was ever taken: connections that are open, and free ones between them. Check a
    /// connection's `state` first: a slot of `streamRun` is all zeros, which reads as a RESP session.
    public var connectionNumbers: Range<UInt32> { 0..<UInt32(untouchedSlots) }
}
