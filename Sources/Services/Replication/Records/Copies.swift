import Cluster
import Keyspace
import Machine

/// Answers requests for full copies, and tells the other parts what an incoming one has brought.
struct Copies: ClusterPart {
    let core: MemberCore
    let leases: Leases
    let moves: Moves
    let strong: StrongLog
    let logWatch: LogWatch
    let regrouping: Regrouping

    /// While the members unite their records, each may have some that all others lack.
    private var isUniting: Bool { regrouping.isPlanned || local.file.isRegrouping }

    func receiveRequest(_ payload: [UInt8], replyTo inbox: String) {
        var from = Unpacker(payload)
        guard !clock.isFar, let (kind, number) = CopyMessage.read(from: &from) else { return }
        if kind == .begin { return beginSending(as: number, to: inbox, from: &from) }
        let index = from.read(UInt32.self)
        guard from.isValid, let copy = walks.copy(numbered: number) else { return }
        switch copy.answerRequest(forPiece: index, at: nowMs) {
        case .scan: walks.requestSlice(of: number)
        case .resend(let piece): engine.publish(inbox, piece)
        case .ignore: break
        }
    }

    private func beginSending(as number: UInt64, to inbox: String, from: inout Unpacker) {
        // Send the shards all records that the header covers before the scan reads any.
        shards.flush()
        let request = from.remainingBytes > 0 ? CopyRequest(from: &from) : nil
        guard from.isValid,
            let head = local.ownReplica.makeCopyHead(for: request, sequence: local.journal.sequence)
        else { return }
        var scope = ClusterWalk.Scope.all
        var guardsFirst = true
        if let part = head.part, let map = local.map {
            scope = .copy(part.requested, withUnspread: !part.isGain, map)
            // A node shows the groups that it gains only after a later map in the strong log.
            guardsFirst = !part.isGain
        }
        let history = isUniting ? nil : local.file.history
        let walk = walks.start(
            .copy(OutgoingCopy(head, history: history, to: inbox, at: nowMs)),
            after: head.part?.after ?? Stamp(rawValue: 0), scope: scope, guardsFirst: guardsFirst)
        var packer = CopyMessage.begin.makePacker(number: number)
        packer.put(walk)
        head.pack(into: &packer)
        packer.put(local.file.committed)
        packer.put(local.file.committedStamp)
        head.part?.pack(into: &packer)
        engine.publish(inbox, packer.bytes)
    }

    func send(_ entries: [Entry], of copy: OutgoingCopy, walk number: UInt64, isLast: Bool) {
        guard local.ownReplica.canContinueSendingCopy(copy.head) else { return walks.end(number) }
        let entries = entries.filter(engine.fitsInMessage)
        engine.publish(copy.inbox, copy.makePiece(of: entries, number: number, isLast: isLast))
    }

    func receiveReply(_ payload: [UInt8]) {
        guard let progress = incomingCopy.receive(payload) else { return }
        guard case .piece(let piece) = progress else { return moves.publishMapView() }
        shards.flush()
        replaceAgreedRecords(with: piece)
        guard piece.isLast, let copy = incomingCopy.finish() else {
            return incomingCopy.didDeliverPiece()
        }
        if !copy.isGain { leases.didReceiveCopy() }
        if let committed = local.strongLogPosition(after: copy.committed) {
            strong.apply(committed)
        }
        // Clients wait until a sync confirms that the whole copy is here.
        clock.hurry(.sync)
    }

    /// Has the shards drop the agreed records that the copy lacks: first the guards, before any data
    /// arrives, and at the end all others.
    private func replaceAgreedRecords(with piece: CopyPiece) {
        guard let coverage = coverage(ofCopyWith: piece) else {
            return incomingCopy.keepAllRecords()
        }
        shards.announceCopiedKeys(of: piece.entries)
        if piece.endsGuards { shards.dropGuards(missingFrom: coverage) }
        guard piece.isLast else { return }
        exchange.sendToAllShards(.dropRecords(missingFrom: coverage))
        local.journal.didReplaceRecords(coveredBy: coverage)
    }

    /// nil: the copy must not replace any record, or need not.
    private func coverage(ofCopyWith piece: CopyPiece) -> CopyCoverage? {
        guard let (origin, head, committed) = incomingCopy.replacingSource, !isUniting,
            let history = piece.history, let stamp = committed.entries.last?.stamp
        else { return nil }
        // A node that has come as far in the strong log has found the deletions there.
        guard incomingCopy.isGain || committed.sequence > local.journal.sequence else { return nil }
        let ownStamp = logWatch.furthestStamp
        if let ownStamp, ownStamp <= stamp, history.lacks(proposalAt: ownStamp) {
            // This node must not skip to the source's position. It would forget that it has writes
            // which the others lack, and the next copy would drop them.
            strong.markForked()
            log.warn(
                "a copy has another history", ("addr", local.address(of: origin)),
                ("hint", "NATS has lost writes, so the nodes unite their records once all answer"))
        }
        return CopyCoverage(head, stamp: stamp, history: history, receiverStamp: ownStamp)
    }
}
