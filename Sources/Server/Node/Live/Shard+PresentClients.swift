import Accounts
import Buffers
public import HTTPAPI
public import Keyspace
public import Safety
public import Storage
import Wire

/// A stream's presence at a key.
public struct StreamPresence {
    /// The key that is held.
    public let name: RecordName
    let terms: PresenceMarker.Terms
    /// Until the key's shard has counted the client: the number by which its answer finds this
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
extension Shard {
    /// Checks the rules of a presence. The key's shard checks the record's owner later.
    public mutating func admitPresence(
        table: RawSpan, key: RawSpan, _ caller: Caller, lingerMs: Int64
    ) throws(RequestRefusal) -> StreamPresence {
        guard let number = store.table(table, for: caller, writes: true) else {
            let work = unsafe TableWork(kind: .put, caller: caller, key: key.unsafeBuffer)
            throw unsafe RequestRefusal(tableRefusal(Array(table), work))
        }
        let reach = unsafe store.writing(number, caller).reach(at: key)
        guard reach != .nothing else {
            let reason = ErrorText(Store.mayNotWrite(store.rules(of: number), caller))
            let topic = store.text(in: number, key: Array(key), isKey: true)
            throw RequestRefusal(status: .forbidden, message: reason.naming(topic))
        }
        return StreamPresence(
            name: RecordName(table: number, key: Array(key)),
            terms: .init(principal: caller.principal, reach: reach, lingerMs: lingerMs))
    }

    /// Begins the presences of a subscribe URL. The reply's head waits for them.
    mutating func beginPresences(_ stream: SubscriberID, _ presences: [StreamPresence]) {
        for presence in presences {
            beginPresence(stream, presence) { shard, refusal, isWanted in
                guard isWanted else { return }
                if let refusal {
                    return unsafe shard.refusePresence(stream, RequestRefusal(refusal))
                }
                shard.sendHeadIfChecked(stream)
                shard.askNext(stream)
            }
        }
    }

    private mutating func refusePresence(_ stream: SubscriberID, _ refusal: RequestRefusal) {
        let connection = transport.connection(subscribers[stream].connection)
        guard let handler = streamHandler(of: connection) else {
            return refuseStream(stream, refusal)
        }
        recordEnding(connection, because: refusal.message.string)
        let isPassing = refusal.status == .serviceUnavailable
        handler.endStream(because: "The key can't be held", mayRetry: isPassing, on: &self)
    }

    /// `then` gets the refusal, if any, and whether the stream still wants the presence.
    public mutating func beginPresence(
        _ stream: SubscriberID, _ wanted: StreamPresence,
        then: @escaping (inout Shard, Outcome?, _ isWanted: Bool) -> Void
    ) {
        subscribers[stream].flags.formUnion([.hasPresence, .needsToken])
        let request = subscribers.nextStreamSerial()
        let home = number
        let name = wanted.name
        let terms = wanted.terms
        let caller = subscribers[stream].credential.caller(atMs: turn.wallMs)
        let connection = transport.connection(subscribers[stream].connection)
        noticeSilence(of: connection)
        let held = memory(for: stream)
        let bytes = StreamPresence.ownBytes + name.key.count + terms.value.count
        replyMemory.dropUnusedTexts(for: bytes)
        let hasMemory = held.grow(by: bytes)
        live.presences[stream] =
            presences(of: stream) + [
                StreamPresence(name: name, terms: terms, request: request, held: held)
            ]
        runLater(on: shard(of: name), for: payer(of: connection)) { shard in
            let answer: (inout Shard, Outcome?) -> Void = { shard, refusal in
                shard.run(on: home) { shard in
                    let isWanted = shard.confirmPresence(
                        stream, name, request, isPresent: refusal == nil)
                    then(&shard, refusal, isWanted && connection.state == .open)
                }
            }
            guard hasMemory else { return answer(&shard, Self.tooManyPresences) }
            shard.addPresentClient(of: name, caller, terms, then: answer)
        }
    }

    /// A client of Server-Sent Events sends nothing, so only an unacknowledged heartbeat shows that
    /// its network is gone. By default the kernel would try for a quarter of an hour.
    private mutating func noticeSilence(of connection: Connection) {
        KernelBuffers.limitStall(of: transport.fd(of: connection), toMs: ShardSettings.sendStallMs)
    }

    /// False: the stream has ended meanwhile, or has released the key.
    private mutating func confirmPresence(
        _ stream: SubscriberID, _ name: RecordName, _ request: UInt32, isPresent: Bool
    ) -> Bool {
        guard var presence = presences(of: stream).first(where: { $0.request == request }) else {
            if isPresent { run(on: shard(of: name)) { $0.removePresentClient(of: name) } }
            return false
        }
        // A second presence of the same key replaces the first.
        releasePresences(of: stream) {
            $0.request == request || (isPresent && $0.request == nil && $0.name == name)
        }
        presence.request = nil
        if isPresent { live.presences[stream] = presences(of: stream) + [presence] }
        return true
    }

    /// Returns whether there was such a presence.
    @inline(never) @discardableResult
    public mutating func releasePresences(
        of stream: SubscriberID, where ends: (StreamPresence) -> Bool
    )
        -> Bool
    {
        let all = presences(of: stream)
        let kept = all.filter { !ends($0) }
        live.presences[stream] = kept.isEmpty ? nil : kept
        for presence in all where ends(presence) && presence.request == nil {
            // A captured presence would count in the client's share until the other shard has run.
            let name = presence.name
            run(on: shard(of: name)) { $0.removePresentClient(of: name) }
        }
        return kept.count < all.count
    }

    /// The keys that a stream holds, or has asked to hold.
    public mutating func presences(of stream: SubscriberID) -> [StreamPresence] {
        live.presences[stream] ?? []
    }

    /// Ends a stream whose presences its new token, or a table's new rule, does not allow. True: it
    /// has ended.
    public mutating func endIfPresenceIsLost(_ connection: Connection, _ stream: SubscriberID)
        -> Bool
    {
        let caller = subscribers[stream].credential.caller(atMs: turn.wallMs)
        for presence in presences(of: stream) {
            let access = store.writing(presence.name.table, caller)
            let reach = unsafe access.reach(at: presence.name.key.bytes)
            let needed = presence.terms.reach.subtracting(.onlyNamed)
            if caller.principal == presence.terms.principal, reach.isSuperset(of: needed) {
                continue
            }
            recordEnding(
                connection, because: "The stream holds a key that its token may no longer write")
            endStream(connection)
            return true
        }
        return false
    }

    private mutating func shard(of name: RecordName) -> Int {
        store.shard(of: name.key.bytes, in: name.table)
    }
}

extension RequestRefusal {
    @unsafe init(_ outcome: Outcome) {
        unsafe self.init(status: outcome.status, message: outcome.error ?? "")
    }
}
