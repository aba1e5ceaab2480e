import Accounts
import Buffers
public import HTTPAPI
public import Keyspace
public import Safety
public import ShardRuntime
public import Storage
import Wire

/// A stream's presence at a key.
public struct StreamPresence {
    /// The key that is held.
    public let name: RecordName
    let terms: PresenceMarker.Terms
    /// Until the key's shard has counted the client: the number by which its reply finds this
    /// presence.
    var request: UInt32?
    var held: HeldBytes?

    /// The memory of a stream's presence, besides the bytes of its key.
    static let ownBytes = 192
}

extension StreamPresence {
    /// A presence whose rules the caller has checked.
    public init(at name: RecordName, terms: PresenceMarker.Terms) {
        self.init(name: name, terms: terms)
    }
}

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
            name: RecordName(table: number, key: Array(key)),
            terms: .init(principal: caller.principal, reach: reach, lingerMs: lingerMs))
    }

    /// Begins the presences of a subscribe URL. The reply's head waits for them.
    static func beginPresences(
        of stream: SubscriberID, _ presences: [StreamPresence], on shard: inout Shard
    ) {
        for presence in presences {
            beginPresence(of: stream, presence, on: &shard) { shard, refusal, isWanted in
                guard isWanted else { return }
                if let refusal {
                    return unsafe refusePresence(
                        of: stream, with: RequestRefusal(refusal), on: &shard)
                }
                Streams.sendHeadIfAuthorized(to: stream, on: &shard)
                CatchUps.sendRequests(for: stream, on: &shard)
            }
        }
    }

    private static func refusePresence(
        of stream: SubscriberID, with refusal: RequestRefusal, on shard: inout Shard
    ) {
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        guard let handler = shard.streamHandler(of: connection) else {
            return shard.requestServer.refuseStream(stream, with: refusal, on: &shard)
        }
        shard.recordForcedClose(of: connection, because: refusal.message.string)
        let isTransient = refusal.status == .serviceUnavailable
        handler.endStream(because: "The key can't be held", mayRetry: isTransient, on: &shard)
    }

    /// `then` gets the refusal, if any, and whether the stream still wants the presence.
    public static func beginPresence(
        of stream: SubscriberID, _ wanted: StreamPresence, on shard: inout Shard,
        then: @escaping (inout Shard, Outcome?, _ isWanted: Bool) -> Void
    ) {
        shard[.subscribers][stream].flags.formUnion([.hasPresence, .needsToken])
        let request = shard[.subscribers].nextStreamSerial()
        let home = shard.shardIndex
        let name = wanted.name
        let terms = wanted.terms
        let caller = shard[.subscribers][stream].credential.caller(atMs: shard.turn.wallMs)
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        limitSendStall(of: connection, on: &shard)
        let held = StreamMemory.makeReservation(for: stream, on: &shard)
        let bytes = StreamPresence.ownBytes + name.key.count + terms.value.count
        shard.replyMemory.dropUnusedTexts(for: bytes)
        let hasMemory = held.tryGrow(by: bytes)
        shard[.live].presences[stream] =
            presences(of: stream, on: &shard) + [
                StreamPresence(name: name, terms: terms, request: request, held: held)
            ]
        shard.runLater(onShard: shardIndex(of: name, on: &shard), for: shard.tenant(of: connection))
        {
            shard in
            let complete: (inout Shard, Outcome?) -> Void = { shard, refusal in
                shard.run(onShard: home) { shard in
                    let isWanted = confirmPresence(
                        of: stream, at: name, request: request, isPresent: refusal == nil,
                        on: &shard)
                    then(&shard, refusal, isWanted && connection.state == .open)
                }
            }
            guard hasMemory else { return complete(&shard, KeyPresence.tooManyPresences) }
            KeyPresence.addPresentClient(
                of: name, caller: caller, terms: terms, on: &shard, then: complete)
        }
    }

    /// A client of Server-Sent Events sends nothing, so only an unacknowledged heartbeat shows that
    /// its network is gone. By default the kernel would try for a quarter of an hour.
    private static func limitSendStall(of connection: Connection, on shard: inout Shard) {
        KernelBuffers.setStallTimeout(
            of: shard.transport.fd(of: connection), toMs: ShardSettings.sendStallMs)
    }

    /// False: the stream has ended meanwhile, or has released the key.
    private static func confirmPresence(
        of stream: SubscriberID, at name: RecordName, request: UInt32, isPresent: Bool,
        on shard: inout Shard
    ) -> Bool {
        guard
            var presence = presences(of: stream, on: &shard).first(where: { $0.request == request })
        else {
            if isPresent {
                shard.run(onShard: shardIndex(of: name, on: &shard)) {
                    KeyPresence.removePresentClient(of: name, on: &$0)
                }
            }
            return false
        }
        // A second presence of the same key replaces the first.
        releasePresences(of: stream, on: &shard) {
            $0.request == request || (isPresent && $0.request == nil && $0.name == name)
        }
        presence.request = nil
        if isPresent {
            shard[.live].presences[stream] = presences(of: stream, on: &shard) + [presence]
        }
        return true
    }

    /// Returns whether there was such a presence.
    @inline(never) @discardableResult
    public static func releasePresences(
        of stream: SubscriberID, on shard: inout Shard, where ends: (StreamPresence) -> Bool
    ) -> Bool {
        let all = presences(of: stream, on: &shard)
        let kept = all.filter { !ends($0) }
        shard[.live].presences[stream] = kept.isEmpty ? nil : kept
        for presence in all where ends(presence) && presence.request == nil {
            // A captured presence would count in the client's share until the other shard has run.
            let name = presence.name
            shard.run(onShard: shardIndex(of: name, on: &shard)) {
                KeyPresence.removePresentClient(of: name, on: &$0)
            }
        }
        return kept.count < all.count
    }

    /// The keys that a stream holds, or has asked to hold.
    public static func presences(of stream: SubscriberID, on shard: inout Shard) -> [StreamPresence]
    {
        shard[.live].presences[stream] ?? []
    }

    /// Ends a stream whose presences its new token, or a table's new rule, does not allow. True: it
    /// has ended.
    public static func endIfPresenceIsLost(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        let caller = shard[.subscribers][stream].credential.caller(atMs: shard.turn.wallMs)
        for presence in presences(of: stream, on: &shard) {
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

    private static func shardIndex(of name: RecordName, on shard: inout Shard) -> Int {
        shard.store.shard(of: name.key.bytes, in: name.table)
    }
}

extension RequestRefusal {
    @unsafe init(_ outcome: Outcome) {
        unsafe self.init(status: outcome.status, message: outcome.error ?? "")
    }
}
