import Cluster
import HTTPAPI
import Keyspace
import Storage
import Wire

/// Holds keys whose records other nodes have. The stream's node counts the holders and writes its
/// mark, which every node gets. A node that serves the key checks, creates and ends the record.
extension Shard {
    enum HoldCall: UInt8 { case check, keep }

    /// The answers to a call, by their number on the wire.
    private static var holdAnswers: [Reply.Status] {
        [.found, .notOwner, .outOfMemory, .overQuota, .unwritable]
    }
    private static var holdCallRetryMs: UInt64 { 50 }
    private static var holdCallsMax: Int { 40 }

    mutating func place(of name: RecordName) -> Place {
        unsafe name.key.withUnsafeBytes { unsafe store.place(of: $0, in: name.table) }
    }

    /// The living nodes that have a held record, in the order in which they act; nil: all nodes.
    mutating func keepers(of name: RecordName) -> [Origin]? {
        guard let share = store.share, store.isSpread(name.table) else { return nil }
        let group = unsafe name.key.withUnsafeBytes { unsafe store.group(of: $0, in: name.table) }
        return share.map.holders(of: group).filter { $0 == share.me || share.living.contains($0) }
    }

    /// Neither call does harm if it runs twice, so it is repeated for two seconds.
    mutating func callHolder(
        _ kind: HoldCall, _ name: RecordName, _ asker: Asker, _ terms: HoldMark.Terms,
        tries: Int = 0, then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        let nodes = keepers(of: name) ?? []
        guard tries < Self.holdCallsMax, !nodes.isEmpty else { return then(&self, .unwritable) }
        var packer = Packer()
        packer.put(kind.rawValue)
        pack(table: name.table, into: &packer)
        packer.put(name.key)
        pack(asker, into: &packer)
        packer.put(terms.reach.rawValue)
        packer.put(terms.lingerMs)
        let group = unsafe name.key.withUnsafeBytes { unsafe store.group(of: $0, in: name.table) }
        let node = nodes[tries % nodes.count]
        call(node, shard: group, kind: .hold, packer.bytes) { shard, result in
            if case .success(let answer) = result, let number = answer.first {
                return then(&shard, Self.holdAnswers[min(Int(number), Self.holdAnswers.count - 1)])
            }
            shard.after(ms: Self.holdCallRetryMs) {
                $0.callHolder(kind, name, asker, terms, tries: tries + 1, then: then)
            }
        }
    }

    mutating func acceptHoldCall(_ flow: Flow, _ first: [UInt8]) {
        var from = Unpacker(first)
        guard let kind = HoldCall(rawValue: from.take(UInt8.self)),
            let table = takeTable(&from, adding: true), case let key = from.takeBytes(),
            let asker = takeAsker(&from, for: flow)
        else { return refuse(flow) }
        let name = RecordName(table: table, key: key)
        let terms = HoldMark.Terms(
            principal: asker.principal, reach: OwnerSet(rawValue: from.take(UInt8.self)),
            lingerMs: from.take(Int64.self))
        guard from.isWhole, key.count <= Key.bytesMax, place(of: name) == .here,
            !(hasLocks && mustWait(store.hash(of: name))), writeRefusal == nil
        else { return refuse(flow) }
        let reply = { (shard: inout Shard, status: Reply.Status) in
            let answer = Self.holdAnswers.firstIndex(of: status.isDone ? .found : status)
            shard.send([UInt8(answer ?? Self.holdAnswers.count - 1)], tag: 0, on: flow)
            shard.close(flow)
        }
        guard kind == .keep else {
            let check = checkHold(of: name, asker)
            guard !check.mustWait, check.status != .serviceUnavailable else { return refuse(flow) }
            return reply(&self, check.status == .ok ? .found : .notOwner)
        }
        // The other node's own mark may never arrive, and a record without one would stay for ever.
        let mark = HoldMark(origin: flow.peer, terms: terms)
        store.feed.hasSubscribers = true
        if store.feed.holds[store.hash(of: name)]?.has(mark) != true,
            case let status = store.write(mark, of: mark.origin, for: name), !status.isDone
        {
            return reply(&self, status)
        }
        writeHeld(name, { $0.keep(name, terms) }, then: reply)
    }
}
