import Cluster
import Engine
import Keyspace

/// A scan of the records of all shards, one slice at a time.
struct ActiveWalk {
    enum Purpose {
        /// Writes all records that other members may lack into this node's chain.
        case relay
        /// Writes local changes from earlier runs into the chain again.
        case repeating
        case audit(AuditScan)
        /// Removes the records of groups that this node does not keep.
        case sweep(isClean: Bool)
        /// Sends a full copy to a member. The last chunk is kept for retransmission.
        case copy(inbox: String, next: UInt32, last: [UInt8])
    }

    var purpose: Purpose
    var request: ClusterWalk
    var shard = 0
    /// A slice has been requested and has not arrived yet.
    var isSliceRequested = false
    var usedMs: Int64 = 0
    /// What a copy promises to cover.
    var head: CopyHead?
    /// Guards that came after the copy began. They go before the next slice, which may be newer.
    var laterGuards: [Entry] = []
}

/// A full copy that this node is receiving from another member.
struct IncomingCopy {
    var from: Origin
    var number: UInt64
    /// Under a map: the groups that this node wants.
    var request: CopyRequest?
    /// The next chunk to request; nil until the copy starts.
    var next: UInt32?
    var repeatMs: Int64
    var endMs: Int64
    /// The next chunk is requested only when the shards have capacity for it.
    var isPaused = false
    /// The copy brings groups that are new to this node.
    var isGain = false
    /// How far the copy covers the strong log.
    var committed = GroupCopy(position: .start, entries: [])
}

/// Scans of all records: for members that need a full copy, and to resend records in this node's
/// chain of changes.
///
/// A copy is sent through the engine in chunks. The receiver requests a chunk only after it has
/// accepted the previous one, so neither side holds more than one.
extension ClusterThread {
    /// A scan pauses while the queue of unstored changes exceeds this size.
    private static let unstoredBytesMax = 8 << 20
    private static let repeatMs: Int64 = 1000
    /// The first request is repeated often, because it is lost until the engines are connected to
    /// each other.
    private static let repeatBeginMs: Int64 = 40
    private static let silenceMs: Int64 = 5000
    /// How long the sender of a copy waits for the receiver's next request.
    private static let abandonedMs: Int64 = 60_000

    private enum Kind { static let begin: UInt8 = 1, piece: UInt8 = 2 }

    @discardableResult
    func startWalk(for purpose: ActiveWalk.Purpose, after stamp: Stamp, origin: Origin?) -> UInt64 {
        lastTicket += 1
        var request = ClusterWalk(number: lastTicket, after: stamp, origin: origin)
        switch purpose {
        case .copy, .relay: request.isOnlyForGuards = true
        case .repeating, .audit, .sweep: break
        }
        walks[lastTicket] = ActiveWalk(purpose: purpose, request: request, usedMs: nowMs)
        return lastTicket
    }

    func addToRunningCopies(_ guards: [Entry]) {
        for (number, walk) in walks where walk.shard < exchange.shardCount {
            if case .copy = walk.purpose { walks[number]?.laterGuards += guards }
        }
    }

    private func requestSlice(ofWalk number: UInt64) {
        guard var walk = walks[number], !walk.isSliceRequested else { return }
        walk.isSliceRequested = true
        walks[number] = walk
        exchange.send(.walk(walk.request), to: walk.shard)
    }

    func continueWalks() {
        for (number, walk) in walks {
            if case .copy = walk.purpose {
                if nowMs - walk.usedMs > Self.abandonedMs {
                    exchange.sendToAllShards(.endWalk(number: number))
                    walks[number] = nil
                }
            } else if ownReplica.unstoredBytes < Self.unstoredBytesMax {
                requestSlice(ofWalk: number)
            }
        }
    }

    func receiveSlice(ofWalk number: UInt64, entries: [Entry], isEnd: Bool) {
        guard var walk = walks[number] else { return }
        walk.isSliceRequested = false
        if isEnd { walk.shard += 1 }
        if walk.shard == exchange.shardCount, walk.request.isOnlyForGuards {
            walk.request.isOnlyForGuards = false
            walk.shard = 0
        }
        let isDone = walk.shard == exchange.shardCount
        walks[number] = walk
        switch walk.purpose {
        case .relay:
            appendToChain(entries)
            guard isDone else { return }
            walks[number] = nil
            ownReplica.didWriteRelay(&journal)
        case .audit(let scan):
            if isDone { walks[number] = nil }
            handleScanned(entries, for: scan, isDone: isDone)
        case .sweep(let isClean):
            guard isDone else { return }
            walks[number] = nil
            ownReplica.didSweep(isClean: isClean)
        case .repeating:
            appendToChain(entries)
            guard isDone else { return }
            walks[number] = nil
            ownReplica.didRewriteLocalChanges()
            hasDroppedUnstored = false
        case .copy(let inbox, let next, _):
            guard walk.head.map(ownReplica.canContinueSendingCopy) ?? true else {
                exchange.sendToAllShards(.endWalk(number: number))
                walks[number] = nil
                return
            }
            var packer = Packer()
            packer.put(Batch.format)
            packer.put(Kind.piece)
            packer.put(number)
            packer.put(next)
            packer.put(isDone)
            packer.put(walk.laterGuards + entries.filter(fitsInMessage))
            walks[number]!.laterGuards = []
            walks[number]!.purpose = .copy(inbox: inbox, next: next + 1, last: packer.bytes)
            link?.publish(inbox, packer.bytes)
        }
    }

    // MARK: Sending a copy

    func receiveCopyRequest(_ payload: [UInt8], replyTo inbox: String) {
        var from = Unpacker(payload)
        guard replica != nil, !clock.isFar, from.read(UInt8.self) == Batch.format else { return }
        let kind = from.read(UInt8.self)
        let number = from.read(UInt64.self)
        if kind == Kind.begin {
            // Send the shards all records that the header covers before the scan reads any.
            flushToShards()
            let request = from.remainingBytes > 0 ? CopyRequest(from: &from) : nil
            guard from.isValid,
                let head = ownReplica.makeCopyHead(for: request, sequence: journal.sequence)
            else { return }
            let walk = startWalk(
                for: .copy(inbox: inbox, next: 0, last: []),
                after: head.part?.after ?? Stamp(rawValue: 0), origin: nil)
            walks[walk]!.head = head
            if let part = head.part, let map = ownReplica.map {
                walks[walk]!.request.scope = .copy(part.requested, withUnspread: !part.isGain, map)
                // A node shows the groups that it gains only after a later map in the strong log.
                walks[walk]!.request.isOnlyForGuards = !part.isGain
            }
            var packer = Packer()
            packer.put(Batch.format)
            packer.put(Kind.begin)
            packer.put(number)
            packer.put(walk)
            head.pack(into: &packer)
            packer.put(journal.next.committed)
            packer.put(journal.next.committedStamp)
            head.part?.pack(into: &packer)
            link?.publish(inbox, packer.bytes)
            return
        }
        let wanted = from.read(UInt32.self)
        guard kind == Kind.piece, from.isValid, let walk = walks[number],
            case .copy(_, let next, let last) = walk.purpose
        else { return }
        walks[number]!.usedMs = nowMs
        if wanted == next, walk.shard < exchange.shardCount {
            requestSlice(ofWalk: number)
        } else if wanted + 1 == next {
            link?.publish(inbox, last)
        }
    }

    // MARK: Receiving a copy

    func requestCopy(from origin: Origin, request: CopyRequest? = nil) {
        // The replica asks once a second, in the very turn in which an unanswered request ends.
        if let copying, copying.next != nil || nowMs < copying.endMs { return }
        lastTicket += 1
        copying = IncomingCopy(
            from: origin, number: lastTicket, request: request ?? replica?.copyRequest,
            repeatMs: nowMs, endMs: nowMs + Self.repeatMs)
    }

    private func requestCopyHead(_ copying: IncomingCopy) {
        guard isConnected else { return }
        self.copying!.repeatMs = nowMs + Self.repeatBeginMs
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(Kind.begin)
        packer.put(copying.number)
        copying.request?.pack(into: &packer)
        link?.publish("n.\(copying.from)", packer.bytes, replyTo: inbox)
    }

    private var acceptsCopyPieces: Bool { !isMergeBacklogFull && replica?.isSweeping != true }

    private func requestCopyPiece() {
        guard let copying, let next = copying.next else { return }
        self.copying!.repeatMs = nowMs + Self.repeatMs
        self.copying!.isPaused = !acceptsCopyPieces
        guard acceptsCopyPieces else { return }
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(Kind.piece)
        packer.put(copying.number)
        packer.put(next)
        link?.publish("n.\(copying.from)", packer.bytes, replyTo: inbox)
    }

    func pollIncomingCopy() {
        guard let copying else { return }
        if copying.isPaused {
            self.copying!.endMs = nowMs + Self.silenceMs
            if acceptsCopyPieces { requestCopyPiece() }
        } else if nowMs >= copying.endMs {
            // The source member went silent. The replica will ask another member.
            self.copying = nil
        } else if nowMs >= copying.repeatMs {
            if copying.next == nil { requestCopyHead(copying) } else { requestCopyPiece() }
        }
    }

    func receiveCopyReply(_ payload: [UInt8]) {
        var from = Unpacker(payload)
        guard var copying, from.read(UInt8.self) == Batch.format else { return }
        let kind = from.read(UInt8.self)
        guard from.read(UInt64.self) == copying.number else { return }
        if kind == Kind.begin, copying.next == nil {
            copying.number = from.read(UInt64.self)
            var head = CopyHead(from: &from)
            copying.committed = GroupCopy(
                position: from.readLogPosition(),
                entries: [Entry(key: [], value: [], stamp: from.readStamp())])
            if from.remainingBytes > 0 { head.part = CopyHead.Part(from: &from) }
            defer { publishMapView() }
            guard from.isValid, ownReplica.beginReceivingCopy(head, &journal) else {
                self.copying = nil
                return
            }
            copying.next = 0
            copying.isGain = head.part?.isGain == true
            copying.endMs = nowMs + Self.silenceMs
            self.copying = copying
            return requestCopyPiece()
        }
        guard kind == Kind.piece, let next = copying.next, from.read(UInt32.self) == next else {
            return
        }
        let isLast = from.readFlag()
        let entries = from.readEntries()
        guard from.isValid else { return }
        if copying.isGain { moves.copiedBytes += UInt64(payload.count) }
        guard ownReplica.merge(copied: entries, &journal) else {
            self.copying = nil
            return
        }
        flushToShards()
        if isLast {
            self.copying = nil
            ownReplica.finishReceivingCopy(&journal)
            if !copying.isGain { didReceiveCopy() }
            if let committed = ownReplica.strongLogPosition(after: copying.committed) {
                execute(strong: strong.group.applyCopy(committed, &journal))
            }
            // Clients wait until a sync confirms that the whole copy is here.
            nextSyncMs = 0
            return
        }
        copying.next = next + 1
        copying.endMs = nowMs + Self.silenceMs
        self.copying = copying
        requestCopyPiece()
    }
}
