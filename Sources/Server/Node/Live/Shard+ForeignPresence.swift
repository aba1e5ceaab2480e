import Cluster
import Keyspace
import Safety
import Storage
import Wire

/// Presence at keys whose records other nodes have. The stream's node counts the clients and writes
/// its marker, which every node gets. A node that serves the key checks, creates and ends the
/// record.
extension Shard {
    enum PresenceCall: UInt8 { case check, keep }

    /// The answers to a call, by their number on the wire.
    private static var presenceAnswers: [Reply.Status] {
        [.found, .notOwner, .outOfMemory, .overQuota, .unwritable, .strongLog]
    }

    mutating func place(of name: RecordName) -> Place {
        store.place(of: name.key.bytes, in: name.table)
    }

    /// The living nodes that have a present record, in the order in which they act; nil: all nodes.
    mutating func replicas(of name: RecordName) -> [Origin]? {
        guard let mapView = store.mapView, store.isSpread(name.table) else { return nil }
        let group = store.group(of: name.key.bytes, in: name.table)
        return mapView.map.replicas(of: group).filter {
            $0 == mapView.me || mapView.living.contains($0)
        }
    }

    /// Neither call does harm if it runs twice, so both are repeated like reads.
    mutating func callReplica(
        _ kind: PresenceCall, _ name: RecordName, _ caller: Caller, _ terms: PresenceMarker.Terms,
        retry: Retry? = nil, then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        let retry = retry ?? Retry(at: turn.nowMs)
        let group = store.group(of: name.key.bytes, in: name.table)
        guard let node = replica(of: group, attempts: retry.attempts) else {
            return then(&self, .unwritable)
        }
        var packer = Packer()
        packer.put(kind.rawValue)
        pack(table: name.table, into: &packer)
        packer.put(name.key)
        pack(caller, into: &packer)
        packer.put(terms.reach.rawValue)
        packer.put(terms.lingerMs)
        if !terms.value.isEmpty { packer.put(terms.value) }
        call(node, shard: group, kind: .presence, packer.bytes) { shard, result in
            if case .success(let answer) = result, let number = answer.first {
                return then(
                    &shard, Self.presenceAnswers[min(Int(number), Self.presenceAnswers.count - 1)])
            }
            var next = retry
            guard next.failed(isWrite: false, mayHaveRun: true, at: shard.turn.nowMs) == .again
            else {
                return then(&shard, .unwritable)
            }
            shard.after(ms: next.pauseMs) { [next] in
                $0.callReplica(kind, name, caller, terms, retry: next, then: then)
            }
        }
    }

    mutating func acceptPresenceCall(_ flow: Flow, _ first: [UInt8]) {
        var from = Unpacker(first)
        guard let kind = PresenceCall(rawValue: from.take(UInt8.self)),
            let table = takeTable(&from, adding: true), case let key = from.takeBytes(),
            let caller = takeCaller(&from, for: flow)
        else { return refuse(flow) }
        let name = RecordName(table: table, key: key)
        let terms = PresenceMarker.Terms(
            principal: caller.principal, reach: OwnerSet(rawValue: from.take(UInt8.self)),
            lingerMs: from.take(Int64.self), value: from.left > 0 ? from.takeBytes() : [])
        guard from.isWhole, key.count <= Key.bytesMax, place(of: name) == .here,
            !(hasLocks && mustWait(store.hash(of: name))), writeRefusal == nil
        else { return refuse(flow) }
        let reply = { (shard: inout Shard, status: Reply.Status) in
            let answer = Self.presenceAnswers.firstIndex(of: status.isDone ? .found : status)
            shard.send([UInt8(answer ?? Self.presenceAnswers.count - 1)], tag: 0, on: flow)
            shard.close(flow)
        }
        guard kind == .keep else {
            let check = checkPresence(of: name, caller)
            guard !check.mustWait, check.status != .serviceUnavailable else { return refuse(flow) }
            return reply(&self, check.status == .ok ? .found : .notOwner)
        }
        // The other node's own marker may never arrive, and a record without one would stay for
        // ever.
        let marker = PresenceMarker(origin: flow.peer, terms: terms)
        store.events.hasSubscribers = true
        if store.events.presences[store.hash(of: name)]?.has(marker) != true,
            case let status = store.write(marker, of: marker.origin, for: name), !status.isDone
        {
            return reply(&self, status)
        }
        writePresent(name, { $0.keep(name, terms) }, then: reply)
    }
}
