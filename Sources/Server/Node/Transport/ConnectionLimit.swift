import Accounts
import Buffers
import Identity
import Machine
import Monitoring
import Storage
import Synchronization

/// The bound on a node's sockets, or on its HTTP/2 streams.
///
/// Anybody may take the common part, so one proxy or load generator can fill it. After it come two
/// reserves, which addresses share fairly. A new connection starts in the reserve for requests. To
/// listen, it must move out of there. So listeners never keep a writer out, even one of their own
/// address, and one address never keeps the others out.
final class ConnectionLimit: Sendable {
    /// A connection's place in a reserve, and the address whose share pays for it.
    struct Reserved {
        let network: UInt64
        let isListener: Bool
    }

    /// The client memory of an HTTP/2 stream. An idle one takes about 0.8 KB.
    static let streamBytes = 1024
    /// The most HTTP/2 streams of a node. Each shard sets address space aside for all of them.
    static let streamsMax = 1 << 21
    /// The reserves are a twentieth and a fiftieth of the bound.
    private static let requestsPart = 20
    private static let listenersPart = 50

    let countMax: Int
    /// The size of both reserves together.
    let reservedMax: Int
    private let common = Atomic(0)
    private let requests: Guarded<FairShares>
    private let listeners: Guarded<FairShares>

    /// The reserves are parts of `reserveBasis`, if that is less than the bound.
    init(countMax: Int, reserveBasis: Int = .max) {
        self.countMax = countMax
        let basis = min(countMax, reserveBasis)
        reservedMax = basis / Self.requestsPart + basis / Self.listenersPart
        requests = Guarded(FairShares(countMax: basis / Self.requestsPart))
        listeners = Guarded(FairShares(countMax: basis / Self.listenersPart))
    }

    var count: Int {
        common.load(ordering: .relaxed) + requests.withLock { $0.count }
            + listeners.withLock { $0.count }
    }

    /// False: the common part is full.
    func takeCommon() -> Bool {
        if common.add(1, ordering: .relaxed).newValue <= countMax - reservedMax { return true }
        common.subtract(1, ordering: .relaxed)
        return false
    }

    /// False: the reserve is full, or the address has its share. Its first place needs no share.
    func take(_ place: Reserved, ignoresShare: Bool = false) -> Bool {
        (place.isListener ? listeners : requests).withLock {
            $0.take(
                1, for: place.network, ignoresShare: ignoresShare || !$0.isHeld(by: place.network))
        }
    }

    /// Frees a place of a reserve; nil: one of the common part.
    func give(_ place: Reserved?) {
        if let place {
            (place.isListener ? listeners : requests).withLock { $0.give(1, from: place.network) }
        } else {
            common.subtract(1, ordering: .relaxed)
        }
    }
}

extension Shard {
    /// Counts a new connection: a socket, or a stream that the socket carries. False: it is over
    /// the limit.
    mutating func countConnection(_ line: Line, on fd: Int32, isStream: Bool) -> Bool {
        guard takeCommon(isStream: isStream) || takeReserve(line, on: fd, isStream: isStream)
        else { return false }
        if isStream { clientMemory.hold(ConnectionLimit.streamBytes) }
        return true
    }

    private mutating func takeReserve(_ line: Line, on fd: Int32, isStream: Bool) -> Bool {
        let peer = PeerAddress.of(fd)
        let place = ConnectionLimit.Reserved(network: peer.network, isListener: false)
        // A proxy names its client only in a request, and none has arrived yet.
        let isProxy = isTrustedProxy(peer)
        guard limit(isStream: isStream).take(place, ignoresShare: isProxy) else { return false }
        transport.reserved[line.number] = place
        return true
    }

    /// Call before a socket gets a session of TLS or HTTP/2. While memory is short, it moves from the
    /// common part into the reserve for requests. False: the caller closes it.
    mutating func mayBeginSession(_ line: Line) -> Bool {
        guard isShortOfSessionMemory, transport.hasSocket(line), !line.flags.contains(.refused),
            transport.reserved[line.number] == nil
        else { return true }
        guard takeReserve(line, on: transport.fd(of: line), isStream: false) else {
            metrics.counters.connectionsRefused &+= 1
            return false
        }
        limit(isStream: false).give(nil)
        return true
    }

    /// Undoes `countConnection`. The line must still have its layer.
    mutating func uncountConnection(_ line: Line) {
        let isStream = !transport.hasSocket(line)
        let place =
            transport.reserved.isEmpty ? nil : transport.reserved.removeValue(forKey: line.number)
        limit(isStream: isStream).give(place)
        if isStream { clientMemory.release(ConnectionLimit.streamBytes) }
    }

    /// Whether a connection may stay open to listen. If not, the caller refuses and ends it.
    /// `network` is the client's, which a trusted proxy may have named.
    mutating func mayListen(_ line: Line, from network: UInt64) -> Bool {
        if let carrier = transport.carrier(of: line), !mayListen(carrier, from: network) {
            // A browser would keep the socket for its next attempt.
            HTTP2Conversation.drain(carrier, in: &self)
            return false
        }
        guard let held = transport.reserved[line.number], !held.isListener else { return true }
        let isStream = !transport.hasSocket(line)
        let place =
            (isStream || !hasSession(line) || !isShortOfSessionMemory)
                && takeCommon(isStream: isStream)
            ? nil : ConnectionLimit.Reserved(network: network, isListener: true)
        if let place, !limit(isStream: isStream).take(place) {
            metrics.counters.connectionsRefused &+= 1
            return false
        }
        limit(isStream: isStream).give(held)
        transport.reserved[line.number] = place
        return true
    }

    /// The same for a socket whose peer is the client.
    mutating func mayListen(_ line: Line) -> Bool {
        transport.reserved[line.number] == nil
            || mayListen(line, from: PeerAddress.of(transport.fd(of: line)).network)
    }

    private mutating func hasSession(_ line: Line) -> Bool {
        if case .http2 = line.session { return true }
        return transport.tlsPhase(of: line) != nil
    }

    private var isShortOfSessionMemory: Bool {
        let (sessions, others) = memoryInUse
        return unsafe state.pointee.sessionMemory.isFull(sessions: sessions, others: others)
    }

    private var memoryInUse: (sessions: Int, others: Int) {
        var (sessions, others) = (0, clientMemory.heldBytes)
        for shard in unsafe state.pointee.metrics {
            sessions += Int(shard.counters.sessionBytes)
            others += Int(shard.counters.keyspaceBytes + shard.counters.indexBytes)
        }
        return (sessions, others)
    }

    /// Records come first: when they need the memory of sessions, listeners with one are closed.
    mutating func closeSessionsOverLimit() {
        if transport.hasClosedSessions { Memory.giveBackFreed() }
        transport.hasClosedSessions = false
        guard metrics.counters.sessionBytes > 0 else { return }
        let (sessions, others) = memoryInUse
        let bytes = unsafe state.pointee.sessionMemory.bytesToFree(
            sessions: sessions, others: others)
        let wanted = min(
            bytes / SessionMemory.browserBytes / store.shardCount, Self.closedAtOnceMax)
        var closed = 0
        // Neighbours in the slots are neighbours in the heap, so whole pages become free.
        for number in transport.lineNumbers.reversed() {
            guard closed < wanted else { break }
            let line = transport.line(number)
            guard line.state == .open, transport.tlsPhase(of: line) != nil else { continue }
            if case .http2 = line.session {} else if !line.isEventStream { continue }
            close(line)
            closed += 1
        }
        guard closed > 0 else { return }
        transport.hasClosedSessions = true
        log.warn(
            "listeners closed", ("count", closed),
            ("hint", "the records need their memory: lower --max-memory, or add memory"))
    }

    private static var closedAtOnceMax: Int { 2000 }

    /// Streams share client memory with replies and requests, so their common part may end early.
    private mutating func takeCommon(isStream: Bool) -> Bool {
        guard isStream else { return unsafe state.pointee.sockets.takeCommon() }
        let bytes =
            unsafe (state.pointee.http2Streams.reservedMax + 1) * ConnectionLimit.streamBytes
        replyMemory.dropUnusedTexts(for: bytes)
        return unsafe clientMemory.hasRoom(bytes)
            && state.pointee.http2Streams.takeCommon()
    }

    private mutating func limit(isStream: Bool) -> ConnectionLimit {
        unsafe isStream ? state.pointee.http2Streams : state.pointee.sockets
    }
}
