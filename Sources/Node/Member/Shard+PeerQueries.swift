import HTTPAPI
import Replication
import Storage
import Cluster
import Keyspace
import Synchronization
import Wire

/// Requests that query other members: those with `X-Needletail-Token`, and subscriber counts.
extension Shard {
    /// Queries outlive disconnected clients, so the connection limit does not bound them.
    private static var queriesMax: Int { 4096 }

    /// Calls `step` with the result. nil: there was none in time, or too many clients wait.
    mutating func askPeers(
        _ subject: PeerQuery.Subject, _ step: @escaping (inout Shard, Int?) -> Void
    ) {
        guard peers.leaseWaiters.querySteps.count < Self.queriesMax else {
            return step(&self, nil)
        }
        peers.leaseWaiters.lastWait += 1
        let query = PeerQuery(subject: subject, shard: number, number: peers.leaseWaiters.lastWait)
        peers.leaseWaiters.querySteps[query.number] = step
        peers.exchange.send(.askPeers(query))
    }

    /// Asks one member, or all that live, to list their connections or to close one. `step` gets
    /// the answers that came in time.
    mutating func askPeers(
        _ member: Origin?, closing address: String?,
        _ step: @escaping (inout Shard, [Origin: ConnectionRows]) -> Void
    ) {
        let wait = peers.leaseWaiters.lastWait + 1
        askPeers(.connections(of: member, closing: address)) { shard, _ in
            step(&shard, shard.peers.leaseWaiters.connectionRows.removeValue(forKey: wait) ?? [:])
        }
    }

    /// Calls `step` once this node has every write that a living member has acknowledged, strong
    /// ones too. `hasAll` is false if that cannot be confirmed.
    mutating func afterAllWrites(_ step: @escaping (inout Shard, _ hasAll: Bool) -> Void) {
        guard store.isInCluster else { return step(&self, true) }
        askPeers(.allWrites) { shard, result in
            if result == nil || !shard.afterAgreement(step) { step(&shard, false) }
        }
    }

    /// Writes the header `X-Needletail-Token`. The token is the newest stamp of any shard on this
    /// node, so it covers the write. For a strong write it is the strong log's stamp, with origin
    /// 0.
    @inline(never)
    mutating func writeToken(_ shape: ReplyShape, into writer: inout ByteWriter) {
        let stamp = peers.passing.replyToken ?? writeToken(isAgreed: shape.contains(.agreed))
        HTTPReplyHead.field("X-Needletail-Token", decimal: stamp.rawValue, into: &writer)
    }

    /// Whether the request whose head is parsed has to wait for a write of another node, or was
    /// refused.
    @inline(never)
    mutating func awaitsWrite(_ line: Line, _ raw: UnsafeRawBufferPointer) -> Bool {
        let field = unsafe http.head.pointee.range(.xNeedletailToken)
        let stamp = field.flatMap {
            UInt64(unsafe String(decoding: raw[Int($0.start)..<Int($0.end)], as: UTF8.self))
        }
        if store.share != nil {
            // Another node may make the reply to a request about a log, which can't be kept for later.
            if line.flags.contains(.defersReplies), unsafe isAboutLog(raw) { return true }
            peers.passing.tokens[line.number] = stamp.map { Stamp(rawValue: $0) }
        }
        let needsTable = unsafe listsUnknownTable(raw)
        guard line.flags.remove(.hasWrite) == nil, field != nil || needsTable else { return false }
        let isHead = unsafe http.head.pointee.method == .head
        if field != nil, stamp == nil {
            unsafe refuseRequest(
                line, .badRequest, "X-Needletail-Token takes the value from the reply to a write",
                toHead: isHead, raw: raw)
            return true
        }
        let resume = suspend(line, isHead: isHead)
        let proceed = { (shard: inout Shard) in
            guard needsTable else { return resume(&shard, nil) }
            let isWaiting = shard.afterAgreement { resume(&$0, $1 ? nil : Self.noMajority) }
            if !isWaiting { resume(&shard, Self.noMajority) }
        }
        guard let stamp else {
            proceed(&self)
            return true
        }
        askPeers(subject(ofToken: Stamp(rawValue: stamp))) { shard, result in
            if result != nil { return proceed(&shard) }
            resume(
                &shard,
                "This node cannot confirm that it has the write that X-Needletail-Token names")
        }
        return true
    }

    /// Whether the request is a strong read of many keys in a table that this node does not know. A
    /// write on another node may have just created the table.
    private mutating func listsUnknownTable(_ raw: UnsafeRawBufferPointer) -> Bool {
        let field = unsafe http.head.pointee.range(.xConsistency)
        guard field != nil || store.limits.isStrongByDefault, !isLoading else { return false }
        let wanted = field.flatMap {
            unsafe Request.consistency(.init(rebasing: raw[Int($0.start)..<Int($0.end)]))
        }
        let path = unsafe http.head.pointee.path
        let parts = unsafe Array(raw[Int(path.start)..<Int(path.end)]).split(
            separator: UInt8(ascii: "/"))
        guard needsAgreement(nil, wanted ?? .inherited, isRead: true), let last = parts.last,
            parts.count <= 2,
            ["keys", "store", "count"].contains(where: { last.elementsEqual($0.utf8) })
        else { return false }
        let name = parts.count == 2 ? parts[0] : ArraySlice("\(TableName.defaultName)".utf8)
        return unsafe name.withUnsafeBytes { unsafe store.table($0, adding: false) } == nil
    }

    /// Suspends a request, which stays in the input. The returned closure resumes it, or refuses it
    /// with a reason.
    private mutating func suspend(
        _ line: Line, isHead: Bool
    ) -> (inout Shard, StaticString?) -> Void {
        line.flags.insert(.awaitsWrite)
        peers.leaseWaiters.lastWait += 1
        let (index, wait) = (line.number, peers.leaseWaiters.lastWait)
        peers.leaseWaiters.suspended[index] = wait
        return { shard, refusal in
            // Another connection may have the slot by now.
            guard shard.peers.leaseWaiters.suspended[index] == wait else { return }
            shard.peers.leaseWaiters.suspended[index] = nil
            let line = shard.transport.line(index)
            guard line.flags.remove(.awaitsWrite) != nil, line.state == .open else { return }
            line.flags.insert(.hasWrite)
            shard.makeRunnable(line)
            guard let refusal else { return }
            shard.refuseRequest(line, .serviceUnavailable, ErrorText(refusal), toHead: isHead)
        }
    }

    /// Tells another member how many subscribers a key has here. Every shard is asked, and the
    /// key's shard answers.
    mutating func sendSubscriberCount(_ name: [UInt8], _ key: [UInt8], id: UInt64, to asker: Origin)
    {
        let table = unsafe name.withUnsafeBytes {
            unsafe store.registry.number(listenedTo: $0, updating: &store.tables)
        }
        let count: Int? = unsafe key.withUnsafeBytes { key in
            guard let table else { return number == 0 ? 0 : nil }
            guard unsafe store.shard(of: key, in: table) == number else { return nil }
            let hash = unsafe store.keyspace.hashing.hash(table, key)
            return unsafe store.feed.interest.listeners(of: table, hash, key)
        }
        guard let count else { return }
        peers.exchange.send(
            .sendMessage(.subscribers(id: id, UInt32(clamping: count)), to: asker))
    }
}
