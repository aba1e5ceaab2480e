import Cluster
import Keyspace

/// The full copy that this node is receiving from another member, if there is one.
final class IncomingCopy: Hosted {
    enum Progress: Equatable {
        /// The replica has accepted or refused the head.
        case head
        /// The piece is in the journal. `didDeliverPiece` or `finish` must follow.
        case piece(CopyPiece)
    }

    private struct Transfer {
        let source: Origin
        var number: UInt64
        /// Under a map: the groups that this node wants.
        let request: CopyRequest?
        /// The next piece to request; nil until the copy starts.
        var next: UInt32?
        var repeatMs: Int64
        var endMs: Int64
        /// The next piece is requested only when the shards have capacity for it.
        var isPaused = false
        var head: CopyHead?
        /// How far the copy covers the strong log.
        var committed = GroupCopy(position: .start, entries: [])
        var mayReplaceRecords = true

        var isGain: Bool { head?.part?.isGain == true }
    }

    private static let repeatMs: Int64 = 1000
    /// The first request is repeated often, because it is lost until the engines are connected to
    /// each other.
    private static let repeatBeginMs: Int64 = 40
    private static let silenceMs: Int64 = 5000

    let host: ClusterHost
    private let local: LocalReplica
    private let engine: EngineConnection
    private var transfer: Transfer?
    /// The bytes of the copies by which this node has gained groups.
    private(set) var gainedBytes: UInt64 = 0

    init(_ host: ClusterHost, local: LocalReplica, engine: EngineConnection) {
        self.host = host
        self.local = local
        self.engine = engine
    }

    var isActive: Bool { transfer != nil }
    /// The copy brings groups that are new to this node.
    var isGain: Bool { transfer?.isGain == true }
    /// A copy of groups that this node serves has begun, and some of its pieces are still to come.
    var isPartial: Bool { transfer?.next != nil && !isGain }

    /// What the source said when the copy began; nil if the copy may replace no records.
    var replacingSource: (origin: Origin, head: CopyHead, committed: GroupCopy)? {
        guard let transfer, transfer.mayReplaceRecords, let head = transfer.head else { return nil }
        return (transfer.source, head, transfer.committed)
    }

    /// From now on the copy only adds records. That is final, because the shards miss its keys.
    func keepAllRecords() { transfer?.mayReplaceRecords = false }

    func request(_ request: CopyRequest? = nil, from origin: Origin) {
        // The replica asks once a second, in the very turn in which an unanswered request ends.
        if let transfer, transfer.next != nil || nowMs < transfer.endMs { return }
        transfer = Transfer(
            source: origin, number: host.makeNumber(),
            request: request ?? local.replica?.copyRequest,
            repeatMs: nowMs, endMs: nowMs + Self.repeatMs)
    }

    func cancel() {
        if transfer?.next != nil { exchange.sendToAllShards(.copyEnded) }
        transfer = nil
    }

    /// Once a turn.
    func poll() {
        guard let present = transfer else { return }
        if present.isPaused {
            transfer?.endMs = nowMs + Self.silenceMs
            if acceptsPieces { requestPiece() }
        } else if nowMs >= present.endMs {
            // The source member went silent. The replica will ask another member.
            cancel()
        } else if nowMs >= present.repeatMs {
            if present.next == nil { requestHead() } else { requestPiece() }
        }
    }

    /// nil: the reply is late or damaged, or the replica no longer wants the copy.
    func receive(_ payload: [UInt8]) -> Progress? {
        var from = Unpacker(payload)
        guard let present = transfer, let (kind, number) = CopyMessage.read(from: &from),
            number == present.number
        else { return nil }
        if kind == .begin, present.next == nil {
            receiveHead(from: &from)
            return .head
        }
        guard kind == .piece, from.read(UInt32.self) == present.next else { return nil }
        let piece = CopyPiece(from: &from)
        guard from.isValid else { return nil }
        if present.isGain { gainedBytes += UInt64(payload.count) }
        guard local.merge(copied: piece.entries) else {
            cancel()
            return nil
        }
        if let history = piece.history { transfer?.committed.history = history }
        return .piece(piece)
    }

    func didDeliverPiece() { advance(toPiece: (transfer?.next ?? 0) + 1) }

    /// Returns how far the copy covers the strong log.
    func finish() -> (committed: GroupCopy, isGain: Bool)? {
        guard let ended = transfer else { return nil }
        cancel()
        local.finishCopy()
        return (ended.committed, ended.isGain)
    }

    private func receiveHead(from: inout Unpacker) {
        transfer?.number = from.read(UInt64.self)
        var head = CopyHead(from: &from)
        let position = from.readLogPosition()
        let stamp = from.readStamp()
        transfer?.committed = GroupCopy(
            position: position, entries: [Entry(key: [], value: [], stamp: stamp)])
        transfer?.committed.history = LogHistory(knownAfter: stamp)
        if from.remainingBytes > 0 { head.part = CopyHead.Part(from: &from) }
        guard from.isValid, local.beginCopy(head) else { return cancel() }
        transfer?.head = head
        advance(toPiece: 0)
    }

    private func advance(toPiece index: UInt32) {
        transfer?.next = index
        transfer?.endMs = nowMs + Self.silenceMs
        requestPiece()
    }

    private var acceptsPieces: Bool {
        !exchange.isMergeBacklogFull && local.replica?.isSweeping != true
    }

    private func requestHead() {
        guard let present = transfer, engine.isConnected else { return }
        transfer?.repeatMs = nowMs + Self.repeatBeginMs
        var packer = CopyMessage.begin.makePacker(number: present.number)
        present.request?.pack(into: &packer)
        engine.publish("n.\(present.source)", packer.bytes, replyTo: engine.inbox)
    }

    private func requestPiece() {
        guard let present = transfer, let next = present.next else { return }
        transfer?.repeatMs = nowMs + Self.repeatMs
        transfer?.isPaused = !acceptsPieces
        guard acceptsPieces else { return }
        var packer = CopyMessage.piece.makePacker(number: present.number)
        packer.put(next)
        engine.publish("n.\(present.source)", packer.bytes, replyTo: engine.inbox)
    }
}
