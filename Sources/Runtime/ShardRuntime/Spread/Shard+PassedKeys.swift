import Cluster
package import Keyspace
import Storage
import Wire

/// The requests that another node passes on one flow, all about one key.
private final class PassedKey {
    let name: KeyName
    let flow: Flow
    /// It stands for the client's connection, and keeps a stopping node from ending.
    let guest: Connection
    var queue: ArraySlice<PassedWork> = []
    var startedCount: UInt32 = 0
    var runningCount = 0
    /// The next request waits for the running ones, which it could overtake.
    var isHeld = false
    /// The last request was a strong append, which only another append can't overtake.
    var isAppending = false
    /// No more requests start. The flow is refused when the running ones are answered.
    var isRefusing = false

    init(_ name: KeyName, _ flow: Flow, _ guest: Connection) {
        self.name = name
        self.flow = flow
        self.guest = guest
    }
}

/// A replica's side of `Shard+Passing`. The work goes through `submit` as that of a client here
/// does.
extension Shard {
    /// A guest outlasts every wait for a lease or a majority.
    private static var guestIdleMs: UInt64 { 60_000 }

    /// Whether this node answers for a key.
    public func serves(_ name: KeyName) -> Bool {
        guard let mapView = store.mapView else { return false }
        return mapView.served.has(name.group)
            || !mapView.map.isSpread(name.space, table: name.table)
    }

    /// Whether another node must carry out what concerns this key.
    public func isForeign(_ name: KeyName) -> Bool { store.mapView != nil && !serves(name) }

    mutating func acceptWork(_ flow: Flow, _ first: [UInt8]) {
        var from = Unpacker(first)
        let name = from.takeKeyName()
        let writes = from.takeStamps()
        guard from.isValid, serves(name), let guest = admitGuest(on: flow) else {
            return refuse(flow)
        }
        // A drain closes an idle connection.
        guest.phase = .streaming
        let key = PassedKey(name, flow, guest)
        flow.handler = { shard, flow, event in
            if case .room = event { return shard.proceed(key) }
            guard case .message(let bytes, _) = event else {
                return shard.guest(guest, takes: event)
            }
            shard.setDeadline(guest, .idle, after: Self.guestIdleMs)
            if let work = shard.work(packed: bytes, on: flow) {
                key.queue.append(work)
            } else {
                key.isRefusing = true
            }
            shard.proceed(key)
        }
        afterWrites(writes, hold(key))
    }

    /// Starts nothing until the returned step is called. With false, the flow is refused.
    private func hold(_ key: PassedKey) -> (inout Shard, Bool) -> Void {
        key.isHeld = true
        key.runningCount += 1
        return { shard, mayGoOn in
            key.runningCount -= 1
            if !mayGoOn { key.isRefusing = true }
            shard.proceed(key)
        }
    }

    private mutating func proceed(_ key: PassedKey) {
        while key.flow.isOpen {
            if key.runningCount == 0 { key.isHeld = false }
            if key.isRefusing, key.runningCount == 0 {
                refuse(key.flow)
                return close(key.guest)
            }
            guard !key.isRefusing, !key.isHeld, key.flow.hasRoom, let work = key.queue.first else {
                return
            }
            if key.isAppending, key.runningCount > 0, work.kind != .append { return }
            if let token = work.token {
                key.queue[key.queue.startIndex].token = nil
                return afterWrite(token: token, hold(key))
            }
            guard serves(key.name), !acceptsNoMoreRequests, key.guest.state == .open,
                replySlots.admits(.request), !isUnfit(for: key.flow.peer)
            else {
                key.isRefusing = true
                continue
            }
            key.queue.removeFirst()
            key.startedCount &+= 1
            start(work, key, number: key.startedCount &- 1)
        }
    }

    private mutating func start(
        _ passed: PassedWork, _ key: PassedKey, number: UInt32, mayWait: Bool = true
    ) {
        guard let table = table(key.name.table, in: key.name.space, adding: passed.addsTable) else {
            let isRead = passed.kind == .get
            guard mayWait, needsAgreement(nil, passed.consistency, isRead: isRead) else {
                return unsafe answer(outcomeWithoutTable(passed), key, number: number)
            }
            // A strong write on another node may have just created the table.
            let resume = hold(key)
            let isWaiting = afterAgreement { shard, isAgreed in
                if !isAgreed {
                    unsafe shard.answer(
                        .error(.serviceUnavailable, Self.noMajority), key, number: number)
                } else if key.flow.isOpen, shard.serves(key.name) {
                    shard.start(passed, key, number: number, mayWait: false)
                }
                resume(&shard, shard.serves(key.name))
            }
            if !isWaiting {
                key.runningCount -= 1
                key.isRefusing = true
            }
            return
        }
        unsafe passed.withWork(on: key.name.key, in: table) { work in
            var work = unsafe work
            work.hash = unsafe store.keyspace.hasher.hash(table, work.key.bytes)
            unsafe start(work, key, number: number)
        }
    }

    private mutating func outcomeWithoutTable(_ work: PassedWork) -> Outcome {
        if work.addsTable { return .error(.insufficientStorage, "The node has too many tables") }
        guard let count = work.subscribersCounted else { return .keyNotFound }
        return countWithoutTable(count, for: work.caller)
    }

    private mutating func start(_ work: TableWork, _ key: PassedKey, number: UInt32) {
        // The cluster has nothing to agree on for these, and they wait for no lease.
        let connection = work.kind == .publish || work.kind == .listeners ? nil : key.guest
        let isAgreed = unsafe connection != nil && needsAgreement(work)
        key.isAppending = unsafe writesStrongLog(work)
        let isRead = work.kind == .get
        let submitted = unsafe submit(work, from: connection, mayPass: false) { shard, slot in
            key.runningCount += 1
            return shard.mail.pending.ticket(in: slot) { shard, result in
                let answer = PassedAnswer(
                    status: result.status, tag: result.tag, extras: result.extras,
                    body: unsafe Array(result.body), reason: result.reason)
                key.runningCount -= 1
                if isRead || answer.isRefusal, !shard.mayPropose(bytes: answer.body.count) {
                    var outcome = Outcome.error(.serviceUnavailable, Outcome.tooMuchHeld)
                    outcome.extras.retryAfterS = 1
                    unsafe shard.answer(outcome, key, number: number)
                } else {
                    shard.answer(answer, key, number: number)
                }
                shard.proceed(key)
            }
        }
        switch submitted {
        case .done(let outcome): unsafe answer(outcome, key, number: number)
        case .busy: key.isRefusing = true
        case .pending:
            // Reads that wait for memory would all be answered, however full the flow is.
            let holds = isAgreed ? !store.isStrong(work.table) && !key.isAppending : isRead
            if holds || key.guest.flags.contains(.awaitsCluster) { key.isHeld = true }
        }
    }

    @unsafe private mutating func answer(_ outcome: Outcome, _ key: PassedKey, number: UInt32) {
        let owners = store.owners
        let count = unsafe outcome.bodyCount(owners)
        let body = unsafe [UInt8](unsafeUninitializedCapacity: count) { room, written in
            guard let start = room.baseAddress, count > 0 else { return }
            var writer = unsafe ByteWriter(start, capacity: count)
            unsafe outcome.writeBody(owners, into: &writer)
            written = writer.count
        }
        let passed = PassedAnswer(
            status: outcome.status, tag: outcome.tag, extras: outcome.extras, body: body,
            reason: outcome.reason)
        answer(passed, key, number: number)
    }

    private mutating func answer(
        _ answer: PassedAnswer, _ key: PassedKey, number: UInt32
    ) {
        // The group has left while the work waited. A refusal sends it to another replica.
        if answer.reason == .moved {
            key.isRefusing = true
            return
        }
        var packer = Packer()
        packer.put(number)
        packer.put(newestWriteStamp(isAgreed: answer.extras.isAgreed))
        pack(answer, into: &packer)
        send(packer.bytes, on: key.flow)
    }

    /// A table that nobody has written to has the inherited rules.
    package mutating func countWithoutTable(_ count: Int, for caller: Caller) -> Outcome {
        let isOpen = store.registry.inherited.readableOwners(for: caller).mayRevealExistence(
            isNamed: false)
        return Outcome(status: .ok, body: .count(isOpen ? count : 0))
    }
}
