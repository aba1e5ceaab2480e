package import Cluster
import Keyspace
import Safety
package import ShardRuntime
package import Storage
import Wire

/// Presence at keys whose records other nodes have. The stream's node counts the clients and writes
/// its marker, which every node gets. A node that serves the key checks, creates and ends the
/// record.
package enum ForeignPresence {
    enum PresenceCall: UInt8 { case check, keep }

    /// The replies to a call, by their number on the wire.
    private static var replyStatuses: [Reply.Status] {
        [.found, .notOwner, .outOfMemory, .overQuota, .unwritable]
    }

    package static func location(of name: RecordName, on shard: inout Shard) -> KeyLocation {
        shard.store.location(of: name.key.bytes, in: name.table)
    }

    /// The living nodes that have a present record, in the order in which they act; nil: all nodes.
    static func livingReplicas(of name: RecordName, on shard: inout Shard) -> [Origin]? {
        guard let mapView = shard.store.mapView, shard.store.isSpread(name.table) else {
            return nil
        }
        let group = shard.store.group(of: name.key.bytes, in: name.table)
        return mapView.map.replicas(of: group).filter {
            $0 == mapView.me || mapView.living.contains($0)
        }
    }

    /// Neither call does harm if it runs twice, so both are repeated like reads.
    static func callReplica(
        _ kind: PresenceCall, for name: RecordName, caller: Caller, terms: PresenceMarker.Terms,
        retry: Retry? = nil, on shard: inout Shard,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        let retry = retry ?? Retry(at: shard.turn.nowMs)
        let group = shard.store.group(of: name.key.bytes, in: name.table)
        guard let node = shard.chooseReplica(ofGroup: group, attempts: retry.attempts) else {
            return then(&shard, .unwritable)
        }
        var packer = Packer()
        packer.put(kind.rawValue)
        shard.store.packTable(name.table, into: &packer)
        packer.put(name.key)
        shard.packCaller(caller, into: &packer)
        packer.put(terms.reach.rawValue)
        packer.put(terms.lingerMs)
        if !terms.value.isEmpty { packer.put(terms.value) }
        shard.callPeer(node, shard: group, kind: .presence, request: packer.bytes) {
            shard, result in
            if case .success(let reply) = result, let code = reply.first {
                return then(
                    &shard, replyStatuses[min(Int(code), replyStatuses.count - 1)])
            }
            var next = retry
            guard
                next.recordFailure(isWrite: false, mayHaveRun: true, at: shard.turn.nowMs) == .again
            else {
                return then(&shard, .unwritable)
            }
            shard.after(ms: next.pauseMs) { [next] in
                callReplica(
                    kind, for: name, caller: caller, terms: terms, retry: next, on: &$0, then: then)
            }
        }
    }

    static func acceptPresenceCall(_ flow: Flow, firstMessage first: [UInt8], on shard: inout Shard)
    {
        var unpacker = Unpacker(first)
        guard let kind = PresenceCall(rawValue: unpacker.read(UInt8.self)),
            let table = shard.store.unpackTable(from: &unpacker, adding: true),
            case let key = unpacker.readBytes(),
            let caller = shard.unpackCaller(from: &unpacker, for: flow)
        else { return shard.refuseFlow(flow) }
        let name = RecordName(table: table, key: key)
        let terms = PresenceMarker.Terms(
            principal: caller.principal, reach: OwnerSet(rawValue: unpacker.read(UInt8.self)),
            lingerMs: unpacker.read(Int64.self),
            value: unpacker.remainingBytes > 0 ? unpacker.readBytes() : [])
        guard unpacker.isValid, key.count <= Key.bytesMax, location(of: name, on: &shard) == .here,
            !(shard.hasLocks && shard.mustWaitForLock(shard.store.hash(of: name))),
            shard.writeRefusal == nil
        else { return shard.refuseFlow(flow) }
        let sendReply = { (shard: inout Shard, status: Reply.Status) in
            let code = replyStatuses.firstIndex(of: status.isDone ? .found : status)
            shard.sendFlowMessage([UInt8(code ?? replyStatuses.count - 1)], tag: 0, on: flow)
            shard.closeFlow(flow)
        }
        guard kind == .keep else {
            let check = KeyPresence.checkPresenceAccess(to: name, caller: caller, on: &shard)
            guard !check.mustWait, check.status != .serviceUnavailable else {
                return shard.refuseFlow(flow)
            }
            return sendReply(&shard, check.status == .ok ? .found : .notOwner)
        }
        // The other node's own marker may never arrive, and a record without one would stay for
        // ever.
        let marker = PresenceMarker(origin: flow.peer, terms: terms)
        shard.store.events.hasSubscribers = true
        if shard.store.events.presences[shard.store.hash(of: name)]?.has(marker) != true,
            case let status = shard.store.writePresenceMarker(marker, of: marker.origin, for: name),
            !status.isDone
        {
            return sendReply(&shard, status)
        }
        KeyPresence.writePresentRecord(
            name, on: &shard, { $0.createOrPersistPresentRecord(name, terms: terms) },
            then: sendReply)
    }
}
