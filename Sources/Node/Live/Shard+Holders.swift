import Glibc
import Accounts
import HTTPAPI
import Keyspace
import Storage
import Wire

/// A key that a stream holds.
struct StreamHold {
    let name: RecordName
    let terms: HoldMark.Terms
    /// Until the key's shard has counted the holder: the number by which its answer finds this hold.
    var request: UInt32?
}

/// Held keys on the shard of the connection: from a request to a hold, and back.
extension Shard {
    /// Checks the rules of a hold. The key's shard checks the record's owner later.
    mutating func admitHold(
        table: UnsafeRawBufferPointer, key: UnsafeRawBufferPointer, _ asker: Asker, lingerMs: Int64
    ) throws(RequestRefusal) -> StreamHold {
        guard let number = unsafe store.table(table, for: asker, writes: true) else {
            throw unsafe RequestRefusal(store.tableRefusal(table, asker))
        }
        let reach = unsafe store.writing(number, asker).reach(at: key)
        guard reach != .nothing else {
            throw RequestRefusal(
                .error(.forbidden, Store.mayNotWrite(store.rules(of: number), asker)))
        }
        return unsafe StreamHold(
            name: RecordName(table: number, key: Array(key)),
            terms: .init(principal: asker.principal, reach: reach, lingerMs: lingerMs))
    }

    /// The holds of a subscribe URL.
    mutating func admitHolds(
        _ request: borrowing Request, _ query: SubscribeQuery, _ listener: inout Listener
    ) throws(RequestRefusal) {
        let asker = listener.credential.asker
        for path in query.holds.keys {
            guard asker.isSignedIn else {
                throw RequestRefusal(
                    status: .unauthorized, sentence: tokenRefusal(request, query.accessToken))
            }
            let (table, key) = (path.table, path.key)
            let admitted = unsafe table.withUnsafeBytes { table in
                unsafe key.withUnsafeBytes { key in
                    Result { () throws(RequestRefusal) in
                        try unsafe admitHold(
                            table: table, key: key, asker, lingerMs: query.holds.lingerMs)
                    }
                }
            }
            listener.holds.append(try admitted.get())
            listener.mustAsk = true
        }
    }

    /// Begins the holds of a subscribe URL. The reply's head waits for them.
    mutating func beginHolds(_ stream: UInt32, _ holds: [StreamHold]) {
        for hold in holds {
            beginHold(stream, hold) { shard, refusal, isWanted in
                guard isWanted else { return }
                if let refusal { return shard.refuseHold(stream, RequestRefusal(refusal)) }
                shard.sendHeadIfChecked(stream)
                shard.askNext(stream)
            }
        }
    }

    private mutating func refuseHold(_ stream: UInt32, _ refusal: RequestRefusal) {
        let line = unsafe transport.line(live.subscribers.slots.place(stream).pointee.connection)
        guard case .webSocket(let session) = line.session else {
            return refuseStream(stream, refusal)
        }
        let isPassing = refusal.status == .serviceUnavailable
        unsafe end(
            line, session, isPassing ? .tryAgainLater : .policyViolation, "The key can't be held")
    }

    /// `then` gets the refusal, if any, and whether the stream still wants the hold.
    mutating func beginHold(
        _ number: UInt32, _ wanted: StreamHold,
        then: @escaping (inout Shard, Outcome?, _ isWanted: Bool) -> Void
    ) {
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.flags.formUnion([.holdsKeys, .needsToken])
        let (request, home) = (live.subscribers.nextStreamSerial(), self.number)
        let (name, terms, asker) = unsafe (
            wanted.name, wanted.terms, stream.pointee.credential.asker
        )
        let line = unsafe transport.line(stream.pointee.connection)
        noticeSilence(of: line)
        live.holds[UInt64(number)] =
            holds(of: number) + [StreamHold(name: name, terms: terms, request: request)]
        runLater(on: shard(of: name)) { shard in
            shard.addHolder(of: name, asker, terms) { shard, refusal in
                shard.run(on: home) { shard in
                    let isWanted = shard.confirmHold(number, name, request, isHeld: refusal == nil)
                    then(&shard, refusal, isWanted && line.state == .open)
                }
            }
        }
    }

    /// A client of Server-Sent Events sends nothing, so only an unacknowledged heartbeat shows that
    /// its network is gone. By default the kernel would try for a quarter of an hour.
    private mutating func noticeSilence(of line: Line) {
        var timeoutMs = UInt32(ShardSettings.sendStallMs)
        unsafe setsockopt(
            transport.fd(of: line), Int32(IPPROTO_TCP), TCP_USER_TIMEOUT, &timeoutMs,
            socklen_t(MemoryLayout<UInt32>.size))
    }

    /// False: the stream has ended meanwhile, or has released the key.
    private mutating func confirmHold(
        _ stream: UInt32, _ name: RecordName, _ request: UInt32, isHeld: Bool
    ) -> Bool {
        guard var hold = holds(of: stream).first(where: { $0.request == request }) else {
            if isHeld { run(on: shard(of: name)) { $0.removeHolder(of: name) } }
            return false
        }
        // A second hold of the same key replaces the first.
        releaseHolds(of: stream) {
            $0.request == request || (isHeld && $0.request == nil && $0.name == name)
        }
        hold.request = nil
        if isHeld { live.holds[UInt64(stream)] = holds(of: stream) + [hold] }
        return true
    }

    /// Returns whether there was such a hold.
    @inline(never) @discardableResult
    mutating func releaseHolds(of stream: UInt32, where ends: (StreamHold) -> Bool) -> Bool {
        let all = holds(of: stream)
        let kept = all.filter { !ends($0) }
        live.holds[UInt64(stream)] = kept.isEmpty ? nil : kept
        for hold in all where ends(hold) && hold.request == nil {
            run(on: shard(of: hold.name)) { $0.removeHolder(of: hold.name) }
        }
        return kept.count < all.count
    }

    mutating func holds(of stream: UInt32) -> [StreamHold] { live.holds[UInt64(stream)] ?? [] }

    /// Ends a stream whose holds its new token, or a table's new rule, does not allow. True: it has
    /// ended.
    mutating func endIfHoldsAreLost(_ line: Line, _ stream: UInt32) -> Bool {
        let asker = unsafe live.subscribers.slots.place(stream).pointee.credential.asker
        for hold in holds(of: stream) {
            let access = store.writing(hold.name.table, asker)
            let reach = unsafe hold.name.key.withUnsafeBytes { unsafe access.reach(at: $0) }
            let needed = hold.terms.reach.subtracting(.onlyNamed)
            if asker.principal == hold.terms.principal, reach.isSuperset(of: needed) { continue }
            endStream(line)
            return true
        }
        return false
    }

    private mutating func shard(of name: RecordName) -> Int {
        unsafe name.key.withUnsafeBytes { unsafe store.shard(of: $0, in: name.table) }
    }
}

extension RequestRefusal {
    init(_ outcome: Outcome) {
        let sentence: StaticString = if case .error(let text) = outcome.body { text } else { "" }
        self.init(status: outcome.status, sentence: ErrorText(sentence))
    }
}
