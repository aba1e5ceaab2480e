import Accounts
import Buffers
public import HTTPAPI
public import Keyspace
public import Safety
public import ShardRuntime
import Storage
import Wire

/// Present keys on the shard of the connection: from a request to a presence, and back.
public enum PresentClients {
    /// Checks the rules of a presence. The key's shard checks the record's owner later.
    public static func validatePresence(
        table: RawSpan, key: RawSpan, caller: Caller, lingerMs: Int64, on shard: inout Shard
    ) throws(RequestRefusal) -> StreamPresence {
        guard let number = shard.store.resolveTable(table, for: caller, writes: true) else {
            let work = unsafe TableWork(kind: .put, caller: caller, key: key.unsafeBuffer)
            throw unsafe RequestRefusal(shard.tableCreationRefusal(Array(table), work: work))
        }
        let reach = unsafe shard.store.writeAccess(to: number, for: caller).writableOwners(at: key)
        guard reach != .nothing else {
            let reason = ErrorText(
                Store.writeRefusalReason(under: shard.store.rules(of: number), for: caller))
            let topic = shard.store.displayText(in: number, key: Array(key), isKey: true)
            throw RequestRefusal(status: .forbidden, message: reason.addingTopic(topic))
        }
        return StreamPresence(
            at: RecordName(table: number, key: Array(key)),
            terms: .init(principal: caller.principal, reach: reach, lingerMs: lingerMs))
    }

    /// Returns whether there was such a presence.
    @inline(never) @discardableResult
    public static func releasePresences(
        of stream: SubscriberID, on shard: inout Shard, where ends: (StreamPresence) -> Bool
    ) -> Bool {
        let ended = shard[.live].presences.remove(from: stream, where: ends)
        for presence in ended where presence.isConfirmed { presence.leave(on: &shard) }
        return !ended.isEmpty
    }

    /// The keys that a stream holds, or has asked to hold.
    public static func presences(of stream: SubscriberID, on shard: inout Shard) -> [StreamPresence]
    {
        shard[.live].presences[stream]
    }

    /// Ends a stream whose presences its new token, or a table's new rule, does not allow. True: it
    /// has ended.
    public static func endIfPresenceIsLost(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        let caller = shard[.subscribers][stream].credential.caller(atMs: shard.turn.wallMs)
        for presence in shard[.live].presences[stream] {
            let access = shard.store.writeAccess(to: presence.name.table, for: caller)
            let reach = unsafe access.writableOwners(at: presence.name.key.bytes)
            let needed = presence.terms.reach.subtracting(.onlyNamed)
            if caller.principal == presence.terms.principal, reach.isSuperset(of: needed) {
                continue
            }
            shard.recordForcedClose(
                of: connection, because: "The stream holds a key that its token may no longer write"
            )
            Streams.endStream(connection, on: &shard)
            return true
        }
        return false
    }
}

extension StreamPresence {
    /// `then` gets the refusal, if any, and whether the stream still wants the presence.
    public func begin(
        for stream: SubscriberID, on shard: inout Shard,
        then: @escaping (inout Shard, Outcome?, _ isWanted: Bool) -> Void
    ) {
        shard[.subscribers][stream].beginPresence()
        let caller = shard[.subscribers][stream].credential.caller(atMs: shard.turn.wallMs)
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        // A client of Server-Sent Events sends nothing, so only an unacknowledged heartbeat shows
        // that its network is gone. By default the kernel would try for a quarter of an hour.
        KernelBuffers.setStallTimeout(
            of: shard.transport.fd(of: connection), toMs: ShardSettings.sendStallMs)
        let held = HeldBytes(countedIn: shard.clientMemory, keptBy: shard.tenant(of: connection))
        shard.replyMemory.dropUnusedTexts(for: memoryBytes)
        let hasMemory = held.tryGrow(by: memoryBytes)
        let request = shard[.live].presences.request(self, for: stream, heldBy: held)
        let complete: PresentKey.Joined = { [home = shard.shardIndex] shard, refusal in
            shard.run(onShard: home) { shard in
                let (isWanted, isSurplus) = shard[.live].presences.confirm(
                    request, of: stream, isPresent: refusal == nil)
                if isSurplus { leave(on: &shard) }
                then(&shard, refusal, isWanted && connection.state == .open)
            }
        }
        let target = shard.store.shard(of: name.key.bytes, in: name.table)
        shard.runLater(onShard: target, for: shard.tenant(of: connection)) { shard in
            guard hasMemory else { return complete(&shard, PresentKey.tooManyPresences) }
            PresentKey(name, in: &shard.store)
                .addClient(caller, terms: terms, on: &shard, then: complete)
        }
    }

    /// Begins a presence of a subscribe URL. The reply's head waits for it.
    func beginBeforeHead(of stream: SubscriberID, on shard: inout Shard) {
        begin(for: stream, on: &shard) { shard, outcome, isWanted in
            guard isWanted else { return }
            guard let outcome else {
                Streams.sendHeadIfAuthorized(to: stream, on: &shard)
                return CatchUps.sendRequests(for: stream, on: &shard)
            }
            let refusal = unsafe RequestRefusal(outcome)
            let connection = shard.transport.connection(shard[.subscribers][stream].connection)
            guard let handler = shard.streamHandler(of: connection) else {
                return shard.requestServer.refuseStream(stream, with: refusal, on: &shard)
            }
            shard.recordForcedClose(of: connection, because: refusal.message.string)
            let mayRetry = refusal.status == .serviceUnavailable
            handler.endStream(because: "The key can't be held", mayRetry: mayRetry, on: &shard)
        }
    }

    fileprivate func leave(on shard: inout Shard) {
        // A captured presence would count in the client's share until the other shard has run.
        shard.run(onShard: shard.store.shard(of: name.key.bytes, in: name.table)) { [name] in
            let hash = $0.store.hash(of: name)
            $0.store.events.presences.removeClient(from: hash)
        }
    }
}

extension RequestRefusal {
    @unsafe init(_ outcome: Outcome) {
        unsafe self.init(status: outcome.status, message: outcome.error ?? "")
    }
}
