import Buffers
package import Cluster
import Keyspace
import Replication

/// What a flow is for. The numbers travel between nodes.
public enum FlowKind: UInt8, Sendable {
    case feed = 20
    case presence = 21
    case work = 1
    case http = 2
    case farewell = 3
    case redis = 10
    case channels = 22
    // The kinds of `GatherJob`.
    case page = 30
    case count, deletion, census, sight, restore, restoreCheck
    case backup = 39
    case outbox = 60

    /// Whether the opener waits for a prompt reply for as long as the flow is open.
    var isAnsweredPromptly: Bool {
        switch self {
        case .work, .page, .sight, .presence, .channels, .outbox: true
        // These take longer the more records there are.
        case .count, .deletion, .census, .restore, .restoreCheck, .backup: false
        // These may be idle, or carry a request that blocks. Their openers know when they wait.
        case .feed, .http, .redis, .farewell: false
        }
    }
}

/// What arrives at one end of a flow.
public enum FlowEvent {
    case message([UInt8], tag: UInt8)
    /// `hasCapacity` is true again.
    case writable
    case ended(FlowEnd)
}

/// Why a flow has ended.
public enum FlowEnd: Error {
    /// The other end has closed the flow, after all its messages.
    case closed
    /// The other end has carried out nothing that it has not answered.
    case refused
    /// Messages may be lost, and the other end may have carried out any of them.
    case broken
}

/// One end of an ordered, two-way sequence of messages between this shard and a shard of any node.
/// Messages arrive whole, in order and once, or the flow ends at both ends.
public final class Flow {
    /// Receives the events of a flow.
    public typealias Handler = (inout Shard, Flow, FlowEvent) -> Void

    struct Name: Hashable {
        let peer: Origin
        /// The opener's shard is in the top 16 bits.
        let number: UInt64
        let isOpener: Bool
    }

    /// A replica answers sooner than this, also if it has to wait for a lease or a majority.
    public static let promptReplyS = 30

    private static let windowBytes = 256 << 10
    private static let pieceBytesMax = 128 << 10
    private static let messageBytesMax = 256 << 20

    let name: Name
    /// Gets what arrives, until the flow ends.
    public var handler: Handler = { _, _, _ in }
    /// False once either end has ended the flow.
    public private(set) var isOpen = true
    /// The receiver gives no credit while this is set.
    public var isPaused = false { didSet { sendCreditIfDue() } }
    /// The flow breaks after a silence of this length. nil: this end awaits no reply, or one that
    /// may take any time.
    public var replyTimeoutS: Int?
    /// The topic lists of the callers that have come with this flow.
    var grants: Set<GrantsNumber> = []
    /// The user of the last caller, who counts as connected.
    var user = Principal.anonymous

    private let table: FlowTable
    private let shard: UInt16
    /// Bytes that the other end has not consumed yet. They count as client memory, like `arriving`.
    private var unconsumed = 0
    private var pendingCredit = 0
    private var silentS = 0
    private var arriving: [UInt8] = []

    init(_ name: Name, toShard shard: UInt16, in table: FlowTable) {
        self.name = name
        self.shard = shard
        self.table = table
        table.open[name] = self
    }

    package var peer: Origin { name.peer }
    package var hasCapacity: Bool { unconsumed < Self.windowBytes }
    /// What the flow has counted as client memory.
    var heldBytes: Int { unconsumed + arriving.count }

    func enqueuePacket(_ kind: FlowPacket.Kind, value: UInt32 = 0, _ bytes: [UInt8] = []) {
        guard isOpen else { return }
        table.outgoing[peer, default: []].append(
            FlowPacket(
                kind, flow: name.number, isFromOpener: name.isOpener, shard: shard, value: value,
                bytes: bytes))
    }

    func enqueue(message bytes: [UInt8], tag: UInt8) {
        guard isOpen else { return }
        unconsumed += bytes.count
        table.memory.holdBuffer(bytes.count)
        var rest = bytes[...]
        while rest.count > Self.pieceBytesMax {
            enqueuePacket(.piece, Array(rest.prefix(Self.pieceBytesMax)))
            rest = rest.dropFirst(Self.pieceBytesMax)
        }
        enqueuePacket(.message, value: UInt32(tag), Array(rest))
    }

    /// Takes a packet from the other end, and returns the event that it completes.
    func receive(_ packet: FlowPacket) -> FlowEvent? {
        silentS = 0
        switch packet.kind {
        case .open: return nil
        case .close: return .ended(.closed)
        case .refuse: return .ended(.refused)
        case .credit:
            let hadCapacity = hasCapacity
            let count = min(unconsumed, Int(packet.value))
            unconsumed -= count
            table.memory.releaseBuffer(count)
            return hasCapacity && !hadCapacity ? .writable : nil
        case .piece:
            guard arriving.count < Self.messageBytesMax else {
                enqueuePacket(.close)
                return .ended(.broken)
            }
            arriving += packet.bytes
            table.memory.holdBuffer(packet.bytes.count)
            return nil
        case .message:
            table.memory.releaseBuffer(arriving.count)
            var bytes = packet.bytes
            if !arriving.isEmpty {
                arriving += bytes
                bytes = arriving
                arriving = []
            }
            pendingCredit += bytes.count
            return .message(bytes, tag: UInt8(truncatingIfNeeded: packet.value))
        }
    }

    /// Call once a second. True: the reply is overdue.
    func countSecond() -> Bool {
        // The other end of a paused flow waits for this one.
        guard let replyTimeoutS, !isPaused else { return false }
        silentS += 1
        return silentS > replyTimeoutS
    }

    func sendCreditIfDue() {
        guard !isPaused, pendingCredit >= Self.windowBytes / 4 else { return }
        enqueuePacket(.credit, value: UInt32(clamping: pendingCredit))
        pendingCredit = 0
    }

    func close() {
        guard isOpen else { return }
        isOpen = false
        handler = { _, _, _ in }
        table.memory.releaseBuffer(heldBytes)
        unconsumed = 0
        arriving = []
        table.open[name] = nil
    }
}

/// A shard's flows, and the packets that wait to be sent or handled.
final class FlowTable {
    let memory: ClientMemory
    var open: [Flow.Name: Flow] = [:]
    var lastNumber: UInt64 = 0
    var outgoing: [Origin: [FlowPacket]] = [:]
    var incoming: ArraySlice<ClusterExchange.FlowEvent> = []
    /// How many packets of the first news are handled.
    var handled = 0
    /// See `FlowLinks.Output.broke`.
    var generations: [Origin: UInt64] = [:]

    init(countedIn memory: ClientMemory) { self.memory = memory }
}
