import Safety

/// Carries the packets of all flows between this node and each other node. The flows between two
/// nodes share one *link*. Like TCP, a link delivers packets in order and once, or else it breaks.
/// The host passes in packets and batches, calls `tick`, and executes the outputs.
///
/// NATS may drop a live message, and a link never retransmits. Instead its batches are numbered,
/// and a gap or a long silence breaks the link and ends all its flows. Each *end* of a link has an
/// id. The node that notices a break takes a new id for its end, and the other node learns of the
/// break when it sees that id.
public struct FlowLinks: Sendable {
    public enum Output: Equatable, Sendable {
        case send(FlowBatch, to: Origin)
        case deliver([FlowPacket], from: Origin)
        /// The link to this node has broken, and all its flows have ended. The packets of new flows
        /// must be sent with this generation.
        case broke(Origin, generation: UInt64)
    }

    /// The most unacknowledged bytes on their way to one node. It stays well below the 16 MiB
    /// beyond which the connection to NATS drops messages.
    static let windowBytes = 2 << 20
    private static let batchBytesMax = 256 << 10
    /// A link breaks if this many bytes wait for room in its window.
    private static let queuedBytesMax = 1 << 30

    private struct Link {
        let end: UInt64
        /// The id of the other node's end; 0 until its first batch has come.
        var otherEnd: UInt64 = 0
        var isFirst = true
        var sent: UInt64 = 0
        var received: UInt64 = 0
        var queue: ArraySlice<FlowPacket> = []
        var queuedBytes = 0
        var inFlight: ArraySlice<(number: UInt64, bytes: Int)> = []
        var inFlightBytes = 0
        /// The bytes received since this node last sent a batch. Each batch acknowledges them.
        var unconfirmedBytes = 0
        var lastSeenMs: Int64
        var heartbeatDueMs: Int64

        mutating func nextBatch(from origin: Origin) -> FlowBatch {
            var packets = [FlowPacket]()
            var bytes = 0
            while bytes < batchBytesMax, inFlightBytes < windowBytes, let packet = queue.popFirst()
            {
                packets.append(packet)
                bytes += packet.byteCount
            }
            if queue.isEmpty { queue = [] }
            sent += 1
            if bytes > 0 { inFlight.append((sent, bytes)) }
            queuedBytes -= bytes
            inFlightBytes += bytes
            invariant(!queue.isEmpty || queuedBytes == 0, "a link counts bytes that do not wait")
            invariant(inFlight.isEmpty == (inFlightBytes == 0), "a link's window is miscounted")
            unconfirmedBytes = 0
            defer { isFirst = false }
            return FlowBatch(
                origin: origin, senderEnd: end, receiverEnd: otherEnd, isFirst: isFirst,
                number: sent, received: received, packets: packets)
        }

        func hasBatch(at nowMs: Int64) -> Bool {
            (!queue.isEmpty && inFlightBytes < windowBytes) || nowMs >= heartbeatDueMs
                || unconfirmedBytes >= windowBytes / 4
        }
    }

    private let me: Origin
    private let silenceMs: Int64
    private var links: [Origin: Link] = [:]
    private var generations: [Origin: UInt64] = [:]
    private var lastNumber: UInt64

    /// `firstNumber` seeds the ids of link ends and the generations. It must exceed all that this
    /// process has used, and differ from those of the node's earlier runs.
    public init(_ me: Origin, silenceMs: Int64, firstNumber: UInt64) {
        self.me = me
        self.silenceMs = silenceMs
        lastNumber = firstNumber
    }

    /// Queues packets for `tick`. Packets with an old `generation` are dropped: their shard has not
    /// learned of the last break yet, and their flows have ended.
    public mutating func send(
        _ packets: [FlowPacket], to peer: Origin, generation: UInt64, at nowMs: Int64
    ) {
        guard generation >= generations[peer] ?? 0 else { return }
        var link = takeLink(to: peer, at: nowMs)
        link.queue += packets
        link.queuedBytes += packets.reduce(0) { $0 + $1.byteCount }
        links[peer] = link
    }

    public mutating func receive(_ batch: FlowBatch, at nowMs: Int64) -> [Output] {
        let peer = batch.origin
        var link = takeLink(to: peer, at: nowMs)
        defer { links[peer] = link }
        // Ignore a batch for an earlier link. This link's next batch tells the sender of the break.
        guard batch.receiverEnd == 0 || batch.receiverEnd == link.end else { return [] }
        var outputs: [Output] = []
        if link.otherEnd != 0, link.otherEnd != batch.senderEnd {
            outputs.append(recordBreak(with: peer))
            // The other node has a new end. Keep the id of this end, because a new one would look
            // like another break, and the two nodes would break each other's links for ever.
            link = Link(end: link.end, sent: link.sent, lastSeenMs: nowMs, heartbeatDueMs: nowMs)
        }
        guard link.otherEnd == 0 ? batch.isFirst : batch.number == link.received &+ 1 else {
            link = takeLink(to: peer, at: nowMs)
            return [recordBreak(with: peer)]
        }
        link.otherEnd = batch.senderEnd
        link.received = batch.number
        link.lastSeenMs = nowMs
        while let first = link.inFlight.first, first.number <= batch.received {
            link.inFlightBytes -= link.inFlight.removeFirst().bytes
        }
        link.unconfirmedBytes += batch.packets.reduce(0) { $0 + $1.byteCount }
        if !batch.packets.isEmpty { outputs.append(.deliver(batch.packets, from: peer)) }
        return outputs
    }

    /// Sends what waits, and breaks the links to nodes that are silent or dead.
    public mutating func tick(at nowMs: Int64, isAlive: (Origin) -> Bool) -> [Output] {
        var outputs: [Output] = []
        for peer in links.keys.sorted() {
            var link = takeLink(to: peer, at: nowMs)
            guard isAlive(peer), nowMs - link.lastSeenMs < silenceMs,
                link.queuedBytes < Self.queuedBytesMax
            else {
                outputs.append(recordBreak(with: peer))
                continue
            }
            while link.hasBatch(at: nowMs) {
                outputs.append(.send(link.nextBatch(from: me), to: peer))
                link.heartbeatDueMs = nowMs + max(1, silenceMs / 6)
            }
            links[peer] = link
        }
        return outputs
    }

    /// Takes the link out of `links`, so that changing it does not copy its queues. If there is no
    /// link, it makes a new one.
    private mutating func takeLink(to peer: Origin, at nowMs: Int64) -> Link {
        if let link = links.removeValue(forKey: peer) { return link }
        lastNumber += 1
        return Link(end: lastNumber, lastSeenMs: nowMs, heartbeatDueMs: nowMs)
    }

    private mutating func recordBreak(with peer: Origin) -> Output {
        lastNumber += 1
        generations[peer] = lastNumber
        return .broke(peer, generation: lastNumber)
    }
}
