import Cluster
import Engine
import Keyspace

/// A scan of the records of all shards, one slice at a time.
struct Walking {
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
    var isAsked = false
    var usedMs: Int64 = 0
    /// What a copy promises to cover.
    var head: CopyHead?
}

/// A full copy that this node is receiving from another member.
struct Copying {
    var from: Origin
    var number: UInt64
    /// Under a map: the groups that this node wants.
    var request: CopyRequest?
    /// The next chunk to request; nil until the copy starts.
    var next: UInt32?
    var repeatMs: Int64
    var endMs: Int64
    /// The next chunk is requested only when the shards have room for it.
    var isPaused = false
    /// The copy brings groups that are new to this node.
    var isGain = false
    /// How far the copy covers the strong log.
    var agreed = GroupCopy(position: .start, entries: [])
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
    func walk(_ purpose: Walking.Purpose, after stamp: Stamp, origin: Origin?) -> UInt64 {
        lastTicket += 1
        walks[lastTicket] = Walking(
            purpose: purpose,
            request: ClusterWalk(number: lastTicket, after: stamp, origin: origin), usedMs: nowMs)
        return lastTicket
    }

    private func askSlice(_ number: UInt64) {
        guard var walk = walks[number], !walk.isAsked else { return }
        walk.isAsked = true
        walks[number] = walk
        exchange.send(.walk(walk.request), to: walk.shard)
    }

    func continueWalks() {
        for (number, walk) in walks {
            if case .copy = walk.purpose {
                if nowMs - walk.usedMs > Self.abandonedMs {
                    exchange.sendAll(.endWalk(number: number))
                    walks[number] = nil
                }
            } else if ownReplica.unstoredBytes < Self.unstoredBytesMax {
                askSlice(number)
            }
        }
    }

    func walked(_ number: UInt64, _ entries: [Entry], isEnd: Bool) {
        guard var walk = walks[number] else { return }
        walk.isAsked = false
        if isEnd { walk.shard += 1 }
        let isDone = walk.shard == exchange.shardCount
        walks[number] = walk
        switch walk.purpose {
        case .relay:
            write(entries)
            guard isDone else { return }
            walks[number] = nil
            ownReplica.relayed(&journal)
        case .audit(let scan):
            if isDone { walks[number] = nil }
            scanned(entries, for: scan, isDone: isDone)
        case .sweep(let isClean):
            guard isDone else { return }
            walks[number] = nil
            ownReplica.swept(isClean: isClean)
        case .repeating:
            write(entries)
            guard isDone else { return }
            walks[number] = nil
            ownReplica.repeated()
            hasDroppedUnstored = false
        case .copy(let inbox, let next, _):
            guard walk.head.map(ownReplica.mayGive) ?? true else {
                exchange.sendAll(.endWalk(number: number))
                walks[number] = nil
                return
            }
            var packer = Packer()
            packer.put(Batch.format)
            packer.put(Kind.piece)
            packer.put(number)
            packer.put(next)
            packer.put(isDone)
            packer.put(entries.filter(fitsMessage))
            walks[number]!.purpose = .copy(inbox: inbox, next: next + 1, last: packer.bytes)
            link?.publish(inbox, packer.bytes)
        }
    }

    // MARK: Giving a copy

    func receiveRequest(_ payload: [UInt8], _ inbox: String) {
        var from = Unpacker(payload)
        guard replica != nil, !clock.isFar, from.read(UInt8.self) == Batch.format else { return }
        let kind = from.read(UInt8.self)
        let number = from.read(UInt64.self)
        if kind == Kind.begin {
            // Send the shards all records that the header covers before the scan reads any.
            flush()
            let request = from.remainingBytes > 0 ? CopyRequest(from: &from) : nil
            guard from.isValid,
                let head = ownReplica.copyHead(for: request, sequence: journal.sequence)
            else { return }
            let walk = walk(
                .copy(inbox: inbox, next: 0, last: []),
                after: head.part?.after ?? Stamp(rawValue: 0), origin: nil)
            walks[walk]!.head = head
            if let part = head.part, let map = ownReplica.map {
                walks[walk]!.request.scope = .copy(part.asked, withUnspread: !part.isGain, map)
            }
            var packer = Packer()
            packer.put(Batch.format)
            packer.put(Kind.begin)
            packer.put(number)
            packer.put(walk)
            head.pack(into: &packer)
            packer.put(journal.next.agreed)
            packer.put(journal.next.agreedStamp)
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
            askSlice(number)
        } else if wanted + 1 == next {
            link?.publish(inbox, last)
        }
    }

    // MARK: Taking a copy

    func askCopy(of origin: Origin, _ request: CopyRequest? = nil) {
        // The replica asks once a second, in the very turn in which an unanswered request ends.
        if let copying, copying.next != nil || nowMs < copying.endMs { return }
        lastTicket += 1
        copying = Copying(
            from: origin, number: lastTicket, request: request ?? replica?.copyRequest,
            repeatMs: nowMs, endMs: nowMs + Self.repeatMs)
    }

    private func askBegin(_ copying: Copying) {
        guard isConnected else { return }
        self.copying!.repeatMs = nowMs + Self.repeatBeginMs
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(Kind.begin)
        packer.put(copying.number)
        copying.request?.pack(into: &packer)
        link?.publish("n.\(copying.from)", packer.bytes, replyTo: inbox)
    }

    private var takesPieces: Bool { !isCrowded && replica?.isSweeping != true }

    private func askPiece() {
        guard let copying, let next = copying.next else { return }
        self.copying!.repeatMs = nowMs + Self.repeatMs
        self.copying!.isPaused = !takesPieces
        guard takesPieces else { return }
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(Kind.piece)
        packer.put(copying.number)
        packer.put(next)
        link?.publish("n.\(copying.from)", packer.bytes, replyTo: inbox)
    }

    func continueCopy() {
        guard let copying else { return }
        if copying.isPaused {
            self.copying!.endMs = nowMs + Self.silenceMs
            if takesPieces { askPiece() }
        } else if nowMs >= copying.endMs {
            // The source member went silent. The replica will ask another member.
            self.copying = nil
        } else if nowMs >= copying.repeatMs {
            if copying.next == nil { askBegin(copying) } else { askPiece() }
        }
    }

    /// A copy from a member that is further stands for a part of the strong log.
    private func route(of copying: Copying) -> Entry.Route? {
        if journal.next.isRegrouping { return relayRoute(from: copying.from) }
        let isFurther = copying.agreed.entries.contains { $0.stamp > journal.next.agreedStamp }
        return isFurther ? .strongLog : .chain
    }

    func receiveCopy(_ payload: [UInt8]) {
        var from = Unpacker(payload)
        guard var copying, from.read(UInt8.self) == Batch.format else { return }
        let kind = from.read(UInt8.self)
        guard from.read(UInt64.self) == copying.number else { return }
        if kind == Kind.begin, copying.next == nil {
            copying.number = from.read(UInt64.self)
            var head = CopyHead(from: &from)
            copying.agreed = GroupCopy(
                position: from.takeLogPosition(),
                entries: [Entry(key: [], value: [], stamp: from.readStamp())])
            if from.remainingBytes > 0 { head.part = CopyHead.Part(from: &from) }
            defer { publishMapView() }
            guard from.isValid, ownReplica.begin(head, &journal) else {
                self.copying = nil
                return
            }
            copying.next = 0
            copying.isGain = head.part?.isGain == true
            copying.endMs = nowMs + Self.silenceMs
            self.copying = copying
            return askPiece()
        }
        guard kind == Kind.piece, let next = copying.next, from.read(UInt32.self) == next else {
            return
        }
        let isLast = from.readFlag()
        let entries = from.takeEntries()
        guard from.isValid, let route = route(of: copying) else { return }
        journal.laterRoute = route
        defer { journal.laterRoute = .chain }
        if copying.isGain { moves.copiedBytes += UInt64(payload.count) }
        guard ownReplica.take(copied: entries, &journal) else {
            self.copying = nil
            return
        }
        flush()
        if isLast {
            self.copying = nil
            ownReplica.finishCopy(&journal)
            if !copying.isGain { tookCopy() }
            if let agreed = ownReplica.agreed(copying.agreed) {
                carryOut(strong: strong.group.take(agreed, &journal))
            }
            // Clients wait until a sync confirms that the whole copy is here.
            nextSyncMs = 0
            return
        }
        copying.next = next + 1
        copying.endMs = nowMs + Self.silenceMs
        self.copying = copying
        askPiece()
    }
}
