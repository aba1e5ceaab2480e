import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// A call about presence at a key whose record other nodes have. The stream's node counts the clients
/// and writes its marker, which every node gets. A node that serves the key checks, creates and ends
/// the record.
struct PresenceCall {
    enum Kind: UInt8 { case check, keep }

    /// The replies to a call, by their number on the wire.
    private static var replies: [Reply.Status] {
        [.found, .notOwner, .outOfMemory, .overQuota, .unwritable]
    }

    let kind: Kind
    let key: PresentKey
    let caller: Caller
    let terms: PresenceMarker.Terms

    /// Neither call does harm if it runs twice, so both are repeated like reads.
    func send(retry: Retry? = nil, on shard: inout Shard, then: @escaping PresentKey.Written) {
        let retry = retry ?? Retry(at: shard.turn.nowMs)
        let name = key.name
        let group = shard.store.group(of: name.key.bytes, in: name.table)
        guard let node = shard.chooseReplica(ofGroup: group, attempts: retry.attempts) else {
            return then(&shard, .unwritable)
        }
        var packer = Packer(kind.rawValue)
        shard.store.packTable(name.table, into: &packer)
        packer.put(name.key)
        shard.packCaller(caller, into: &packer)
        packer.put(terms.reach.rawValue)
        packer.put(terms.lingerMs)
        if !terms.value.isEmpty { packer.put(terms.value) }
        shard.callPeer(node, shard: group, kind: .presence, request: packer.bytes) {
            shard, result in
            if case .success(let reply) = result, let code = reply.first {
                return then(&shard, Self.replies[min(Int(code), Self.replies.count - 1)])
            }
            var next = retry
            let verdict = next.recordFailure(isWrite: false, mayHaveRun: true, at: shard.turn.nowMs)
            guard verdict == .again else { return then(&shard, .unwritable) }
            shard.after(ms: next.pauseMs) { [next] in send(retry: next, on: &$0, then: then) }
        }
    }

    static func accept(_ flow: Flow, firstMessage first: [UInt8], on shard: inout Shard) {
        var unpacker = Unpacker(first)
        guard let kind = Kind(rawValue: unpacker.read(UInt8.self)),
            let table = shard.store.unpackTable(from: &unpacker, adding: true),
            case let name = RecordName(table: table, key: unpacker.readBytes()),
            let caller = shard.unpackCaller(from: &unpacker, for: flow)
        else { return shard.refuseFlow(flow) }
        let terms = PresenceMarker.Terms(
            principal: caller.principal, reach: OwnerSet(rawValue: unpacker.read(UInt8.self)),
            lingerMs: unpacker.read(Int64.self),
            value: unpacker.remainingBytes > 0 ? unpacker.readBytes() : [])
        guard unpacker.isValid, name.key.count <= Key.bytesMax,
            case let key = PresentKey(name, in: &shard.store), key.isHere(in: &shard.store),
            !(shard.hasLocks && shard.mustWaitForLock(key.hash)), shard.writeRefusal == nil
        else { return shard.refuseFlow(flow) }
        let sendReply: PresentKey.Written = { shard, status in
            let code = replies.firstIndex(of: status.isDone ? .found : status)
            shard.sendFlowMessage([UInt8(code ?? replies.count - 1)], on: flow)
            shard.closeFlow(flow)
        }
        guard kind == .keep else {
            let check = key.checkAccess(for: caller, on: &shard)
            guard !check.mustWait, check.status != .serviceUnavailable else {
                return shard.refuseFlow(flow)
            }
            return sendReply(&shard, check.status == .ok ? .found : .notOwner)
        }
        // The other node's own marker may never arrive, and a record without one would stay for
        // ever.
        let marker = PresenceMarker(origin: flow.peer, terms: terms)
        shard.store.events.beginRecording()
        if shard.store.events.presences[key.hash]?.has(marker) != true,
            case let status = shard.store.writePresenceMarker(marker, of: marker.origin, for: name),
            !status.isDone
        {
            return sendReply(&shard, status)
        }
        key.keepRecordAlive(terms: terms, on: &shard, then: sendReply)
    }
}
