import Accounts
import Buffers
import Identity
import Keyspace
import Machine
import Monitoring
import Pools
import RedisCommands
import Safety
import Storage
import Synchronization

/// What a shard knows of the claims on full pools.
struct PoolClaims {
    /// `PoolCounters.allClaims`, and each pool's own count, when the shard last looked.
    var seenInAll: UInt64 = 0
    var seen: [PoolName: UInt64] = [:]
    /// A look visits every line, so the next one waits until this time.
    var nextMs: UInt64 = 0
    /// What client memory still charges to users and addresses for this shard's buffers.
    var countedBytes = 0
    var isRecountDue = false
    /// Sessions were closed, and the next check returns their memory to the kernel.
    var hasClosedSessions = false

    var arePending: Bool { PoolCounters.allClaims != seenInAll }
}

/// When a pool is full, its largest holder loses connections.
extension Shard {
    /// A shard spends at most this fraction of its time on claims.
    private static var claimsTimePart: UInt64 { 10 }
    /// Closing more would make a turn slow.
    private static var closedAtOnceMax: Int { 2000 }
    private static var countedPiecesMax: Int { 32 }
    /// A client that has taken no bytes for this long does not keep up with its replies.
    static var backedUpMs: UInt64 { 100 }

    @inline(never)
    mutating func settleClaims() {
        guard turn.nowMs >= transport.claims.nextMs else { return }
        let startNs = Clock.processorNs()
        let claims = PoolCounters.allClaims
        transport.claims.seenInAll = claims
        // The largest holder's connections may be on shards that sleep.
        if nodeState.announcedClaims.max(claims, ordering: .relaxed).oldValue < claims {
            nodeState.wakeAll()
        }
        for name in PoolName.allCases {
            let count = name.counters.claims
            if transport.claims.seen.updateValue(count, forKey: name) ?? 0 < count {
                makeRoom(in: name)
            }
        }
        transport.claims.nextMs = turn.nowMs + 1 + Self.pauseMs(afterLookSince: startNs)
    }

    /// How long to wait after a look at all lines, which began at this processor time.
    static func pauseMs(afterLookSince startNs: UInt64) -> UInt64 {
        claimsTimePart * (Clock.processorNs() - startNs) / 1_000_000
    }

    /// Says for each pool who holds too much, and how much of that each line holds.
    private mutating func makeRoom(in name: PoolName) {
        switch name {
        case .connections, .http2Streams, .sessions:
            freePlaces(withLimit(name) { $0.listeners.excess }, in: name, ofListeners: true)
            freePlaces(withLimit(name) { $0.all.excess }, in: name, ofListeners: false)
        case .clientMemory:
            let bytes = countBuffers()
            // Any line may keep memory that is no buffer.
            disconnect(clientMemory.excess, in: name) { _, line in 1 + (bytes[line.number] ?? 0) }
        case .requestBodies:
            disconnect(nodeState.bodies.withLock { $0.excess }, in: name) { shard, line in
                if let id = line.arriving { return 1 + shard.http.arriving[id].bodyCapacity }
                if let id = line.webSocket { return shard.http.sockets[id].messageCapacity }
                guard let session = line.resp else { return 0 }
                return shard.sessions[session].arriving?.capacity ?? 0
            }
        case .subscriptions:
            disconnect(subscribers.furtherTopics.excess, in: name) { $0.topicCount($1) - 1 }
        case .awaitedTables:
            disconnect(store.registry.excessOfAwaited, in: name) { $0.topicCount($1) }
        case .patterns:
            disconnect(resp.channels.excessOfPatterns, in: name) { shard, line in
                line.resp.map { shard.sessions[$0].subscriptionCount } ?? 0
            }
        case .ftpPorts:
            disconnect(settings.ftp.ports.withLock { $0.excess }, in: name) { _, line in
                line.ftp?.passive == line.number ? 1 : 0
            }
        // The shard counts these when they run short: see `makeRoomForReplies`.
        case .replyBlocks, .pendingReplies: break
        // These empty by themselves.
        case .prefixRequests, .waitingMessages, .bandwidth: break
        // Stored data is never taken away.
        case .hookQueue, .pusherWebhooks, .files: break
        }
    }

    /// For the pools of a `ConnectionLimit`.
    mutating func freePlaces(
        _ excess: Pool.Excess?, in name: PoolName, ofListeners: Bool, isAlone: Bool = false
    ) {
        disconnect(excess, in: name, isAlone: isAlone) { shard, line in
            let bill = shard.transport.bills[Int(line.number)]
            guard bill.isCounted, bill.isListener || !ofListeners else { return 0 }
            if name == .sessions { return Int(bill.sessionBytes) }
            return shard.transport.hasSocket(line) == (name == .connections) ? 1 : 0
        }
    }

    private mutating func topicCount(_ line: Line) -> Int {
        guard case .events(let stream) = line.stream else { return 0 }
        return Int(subscribers[stream].subscriptionCount)
    }

    /// What a client took before its last login is still charged to the payer of that time.
    private mutating func isCharged(_ line: Line, to payer: Payer, in name: PoolName) -> Bool {
        if self.payer(of: line) == payer { return true }
        if name == .connections || name == .http2Streams || name == .sessions { return false }
        if case .events(let number) = line.stream { return isStreamCharged(number, to: payer) }
        if let session = line.resp {
            return sessions[session].subscriptionMemory?.payer == payer
                || sessions[session].watchedBytes?.payer == payer
        }
        return transport.carrierMemory[line.number]?.payer == payer
    }

    /// Closes as large a part of the payer's lines as it must give back. Each shard does that for its own,
    /// but one that `isAlone` frees the whole amount.
    private mutating func disconnect(
        _ excess: Pool.Excess?, in name: PoolName, isAlone: Bool = false,
        weight: (inout Shard, Line) -> Int
    ) {
        guard let excess else { return }
        var lines: [(line: Line, weight: Int)] = []
        var total = 0
        var freed = 0
        // Neighbours in the slots are neighbours in the heap, so whole pages become free.
        for number in transport.lineNumbers.reversed() {
            let line = transport.line(number)
            guard line.state != .free, isCharged(line, to: excess.payer, in: name),
                case let own = weight(&self, line), own > 0
            else { continue }
            total += own
            if line.state == .closing { freed += own } else { lines.append((line, own)) }
        }
        let wanted = Double(excess.amount) * (isAlone ? 1 : Double(total) / Double(excess.held))
        // The heaviest go first, and among equals those that don't listen.
        let ranked = lines.map { ($0, transport.bills[Int($0.line.number)].isListener ? 0 : 1) }
            .sorted { ($0.0.weight, $0.1) > ($1.0.weight, $1.1) }
        for ((line, weight), _) in ranked.prefix(Self.closedAtOnceMax) where Double(freed) < wanted
        {
            disconnect(line, in: name, isUnfair: false)
            freed += weight
        }
    }

    private mutating func disconnect(_ line: Line, in name: PoolName, isUnfair: Bool) {
        name.counters.countRefusal(isUnfair: isUnfair)
        if name == .sessions { transport.claims.hasClosedSessions = true }
        reportDisconnection(of: line, in: name)
        abort(line)
        // Its places are free before the driver has closed it.
        uncountConnection(line)
    }

    /// Call before a line is closed because a pool is full.
    @inline(never)
    mutating func reportDisconnection(of line: Line, in name: PoolName) {
        if name.counters.isWarningDue(atMs: turn.nowMs) {
            log.warn(
                "clients disconnected", ("pool", name.rawValue),
                ("client", self.name(of: payer(of: line))),
                ("peer", PeerAddress.of(transport.fd(of: line)).text),
                ("hint", "the pool is full, and the client that holds most of it loses first"))
        }
        recordEnding(line, because: "The node has no room: its pool \(name.rawValue) is full")
    }

    /// For the log.
    private mutating func name(of payer: Payer) -> String {
        if let number = payer.principal {
            return principalName(Caller(Principal(rawValue: number)))
        }
        return payer.isAddress ? IPAddress.text(ofNetwork: payer.number) : "-"
    }

    // MARK: Sessions

    /// Records come first: when they need the memory of sessions, connections with one are closed.
    mutating func closeSessionsOverLimit() {
        if transport.claims.hasClosedSessions { Memory.giveBackFreed() }
        transport.claims.hasClosedSessions = false
        guard metrics.counters.sessionBytes > 0 else { return }
        let limit = withLimit(.sessions) { $0.overdraft > 0 ? $0 : nil }
        guard let limit else { return }
        // Only if nobody is above the fair share do all users lose.
        let largest = limit.all.largestHolder.flatMap {
            limit.all.isWithinShare(0, for: $0) ? nil : $0
        }
        let sparesBackends = limit.all.count - limit.all.held(by: .backend) >= limit.overdraft
        var wanted = limit.overdraft / store.shardCount
        var closed = 0
        for number in transport.lineNumbers.reversed() {
            guard wanted > 0, closed < Self.closedAtOnceMax else { break }
            let line = transport.line(number)
            guard line.state == .open, case let bill = transport.bills[Int(number)],
                bill.sessionBytes > 0, bill.payer == largest ?? bill.payer,
                bill.payer != .backend || !sparesBackends
            else { continue }
            disconnect(line, in: .sessions, isUnfair: largest == nil)
            wanted -= Int(bill.sessionBytes)
            closed += 1
        }
        guard closed > 0 else { return }
        log.warn(
            "listeners closed", ("count", closed),
            ("hint", "the records need their memory: lower --max-memory, or add memory"))
    }

    // MARK: Buffers

    /// Charges each payer for the buffers that its lines refer to, and returns the bytes of each line.
    ///
    /// Buffers come and go with every request, and many lines may share one. So they are counted
    /// only while memory is short.
    @discardableResult
    mutating func countBuffers() -> [UInt32: Int] {
        var count = BufferCount()
        for number in transport.lineNumbers {
            let line = transport.line(number)
            if line.state != .free { addBuffers(of: line, to: &count) }
        }
        let ofLines = count.bytes(frameBytes: subscribers.frames.value.bytesInUse)
        var ofPayers: [Payer: Int] = [:]
        for (number, bytes) in ofLines {
            ofPayers[transport.bills[Int(number)].payer, default: 0] += bytes
        }
        clientMemory.setBuffers(ofPayers, ofShard: number)
        ofPayers[.backend] = nil
        let before = Swift.exchange(
            &transport.claims.countedBytes, with: ofPayers.values.reduce(0, +))
        // Once nothing changes, the shard may sleep.
        if before != transport.claims.countedBytes, !transport.claims.isRecountDue {
            transport.claims.isRecountDue = true
            after(ms: MemoryCheck.periodMs) { shard in
                shard.transport.claims.isRecountDue = false
                shard.recountBuffers()
            }
        }
        return ofLines
    }

    /// Nobody may lose for buffers that are long gone.
    mutating func recountBuffers() {
        guard transport.claims.countedBytes > 0, !transport.claims.isRecountDue else { return }
        if clientMemory.hasRoom(clientMemory.bytesMax / 2) {
            transport.claims.countedBytes = 0
            clientMemory.setBuffers([:], ofShard: number)
        } else {
            countBuffers()
        }
    }

    private mutating func addBuffers(of line: Line, to count: inout BufferCount) {
        var own = transport.hasSocket(line) ? 0 : ConnectionLimit.streamBytes
        if line.input.block == Connection.noBlock { own += Int(line.input.capacity) }
        if let listing = http.listing(of: line) { own += listing.bufferBytes }
        var block = line.firstBlock
        while block != Connection.noBlock {
            if Int(block) >= transport.pool.capacity {
                let long = transport.longLinks[transport.longLinkID(block)]
                count.add(long.bytes, to: line.number)
                own += long.piece?.count ?? 0
            }
            block = transport.pool[link: block].next
        }
        var place = line.firstPending
        while place != PendingReplies.none {
            if mail.pending[place].isCounted { own += ReplyMemory.inlineBytesMax }
            for part in mail.pending.parts(of: place) { count.add(part.bytes, to: line.number) }
            place = mail.pending[place].next
        }
        count.add(ownBytes: own, to: line.number)
        if case .events(let stream) = line.stream {
            let subscriber = subscribers[stream]
            var unsent = Int(subscriber.heldBytes)
            var next = subscriber.firstPiece
            // Only a stream with little to send takes a long event, so that is among the first.
            for _ in 0..<Self.countedPiecesMax where next != .null {
                let piece = subscribers.pieces[next]
                if let long = piece.frame.shared {
                    count.add(long, to: line.number)
                    unsent -= Int(piece.end - piece.start)
                }
                next = piece.next
            }
            count.add(eventBytes: unsent, to: line.number)
        }
    }

    /// Blocks and slots for replies are taken too often to be charged one by one. When they run short,
    /// the lines that keep them for long are counted.
    mutating func makeRoomForReplies() {
        if transport.pool.isExhausted {
            makeRoom(in: .replyBlocks, transport.pool.used, of: transport.pool.capacity) {
                $0.isBackedUp($1) ? Int($1.blockCount) : 0
            }
        }
        if mail.pending.isShort {
            makeRoom(in: .pendingReplies, mail.pending.count, of: PendingReplies.lastingMax) {
                $0.isBackedUp($1) || $1.flags.contains(.waiting) ? Int($1.pendingCount) : 0
            }
        }
    }

    private mutating func makeRoom(
        in name: PoolName, _ used: Int, of capacity: Int, weight: (inout Shard, Line) -> Int
    ) {
        var pool = Pool(name, capacity: capacity)
        for number in transport.lineNumbers {
            let line = transport.line(number)
            guard line.state != .free else { continue }
            pool.hold(weight(&self, line), for: payer(of: line))
        }
        let isStuck = min(pool.count, used) >= capacity - capacity / 8
        // The rest is in brief use.
        pool.capacity += pool.count - used
        disconnect(pool.excess, in: name, weight: weight)
        if isStuck, pool.excess == nil { name.counters.countRefusal(isUnfair: true) }
    }

    /// Whether a send has waited so long for the client or the link. A wait for the node's own reply
    /// does not count.
    mutating func isBackedUp(_ line: Line, forMs waitMs: UInt64 = Self.backedUpMs) -> Bool {
        line.isSending && line.deadlineMeaning == .send
            && line.deadlineMs < turn.nowMs + ShardSettings.sendStallMs - waitMs
    }

    /// The sends of a turn begin at its end, but their deadlines count from its start. A long turn
    /// must not make their clients look slow.
    @inline(never)
    mutating func extendSendDeadlines(byMs turnMs: UInt64) {
        for number in transport.lineNumbers {
            let line = transport.line(number)
            guard line.state == .open, line.deadlineMeaning == .send,
                line.deadlineMs == turn.nowMs + ShardSettings.sendStallMs
            else { continue }
            setDeadline(line, .send, after: ShardSettings.sendStallMs + turnMs)
        }
    }
}
