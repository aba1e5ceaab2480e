import Buffers
import Cluster
import RedisCommands
import Safety
import Storage
import Wire

/// Sends requests to a connection's guests, and takes their replies. A request that has not run
/// goes to another replica, and so does a read without a reply. A write never runs twice.
extension Shard {
    typealias ReplyTaker = (inout Shard, [UInt8]) -> Void

    /// How long a command looks for a replica, as docs/reference/spread-redis.md promises.
    static var bouncingMsMax: UInt64 { 5000 }
    /// A connection keeps this many guests on a node for tables that it has selected before.
    private static var spareGuestsMax: Int { 2 }

    static var noAnswer: StaticString { "TRYAGAIN No replica of this key accepts the command" }
    /// Client libraries repeat a command after CLUSTERDOWN and TRYAGAIN, but not after this.
    private static var unconfirmedReply: [UInt8] {
        RESPText.error(
            "UNCONFIRMED The key's node stopped responding: the write may still take effect")
    }

    private static var droppedReply: [UInt8] {
        RESPText.error("ERR The command has run, but this node has no memory for its reply")
    }

    func settings(of session: RESPSessionID) -> GuestSettings {
        let context = sessions[session].context
        let options = sessions[session].tracking?.options
        var tracking = GuestSettings.Tracking.off
        if let options, options.mode != .broadcast {
            tracking = options.hasNoLoop ? .withoutOwnWrites : .on
        }
        return GuestSettings(
            table: context.table, caller: context.caller, version: context.version,
            readsLocally: sessions[session].readsLocally, tracking: tracking)
    }

    // MARK: The client's connection

    /// Leaves the command in the input until the passed ones are answered.
    mutating func awaitPassed(_ connection: Connection, _ passing: PassedCommands) -> HookVerdict {
        awaitCluster(connection, .passedCommands)
        // Then it waits for another shard or for room, which do not report here.
        if passing.isIdle { after(ms: 1) { $0.continuePassing(passing) } }
        return .waits
    }

    /// Takes the next place among the connection's replies. nil: the connection has closed.
    /// `isNeeded`: the reply may have values that are no longer stored, so it is never dropped.
    mutating func awaitPassedReply(_ connection: Connection, pauses: Bool, isNeeded: Bool = false)
        -> ReplyTaker?
    {
        flushReplies(connection)
        guard connection.state == .open, let slot = reserveSlot(orDisconnect: connection) else {
            return nil
        }
        let ticket = awaitCommandReply(connection, in: slot, pauses: pauses)
        return { $0.answer(ticket, passed: $1, isNeeded: isNeeded) }
    }

    private mutating func answer(_ ticket: UInt64, passed reply: [UInt8], isNeeded: Bool) {
        var text = reply
        var parts = [LongText.Part]()
        if reply.count > ReplyMemory.inlineBytesMax {
            // The client may be slow to read it.
            replyMemory.payer = payer(of: ticket)
            let isHeld = replyMemory.reserve(reply.count - 1)
            guard isHeld || isNeeded else {
                replyMemory.callForRoom()
                return answer(ticket, passed: RESPTransaction.outOfRoom, isNeeded: true)
            }
            let rest = SharedBytes(reply.count - 1, countedIn: clientMemory, isCounted: isHeld) {
                writer in
                unsafe reply.dropFirst().withUnsafeBytes { unsafe writer.write($0) }
            }
            text = [reply[0]]
            parts = [LongText.Part(at: 1, part: LongPart(rest))]
        }
        postReply(text.bytes, parts, telling: 0, to: number, ticket: ticket)
    }

    /// Called when the connection has closed.
    mutating func endPassing(_ passing: PassedCommands) {
        passing.isOver = true
        for guest in passing.guests { drop(guest, passing, mayHaveRun: true) }
    }

    /// CLIENT UNBLOCK. False: no guest is blocked.
    mutating func unblockPassed(_ passing: PassedCommands, error: String?) -> Bool {
        let guest = passing.guests.first { $0.sent.last?.request.blocks == true }
        guard let flow = guest?.flow else { return false }
        send(Array((error ?? "").utf8), tag: GuestTalk.unblockTag, on: flow)
        return true
    }

    // MARK: Sending

    /// The connection's guest on a node. A new one lives on the shard that `shard` stands for.
    mutating func guestLink(
        on node: Origin, _ settings: GuestSettings, _ passing: PassedCommands, shard: Int
    ) -> GuestLink {
        if let known = passing.guests.first(where: { $0.node == node && $0.settings == settings }) {
            return known
        }
        let spare = passing.guests.filter { $0.node == node && $0.sent.isEmpty }
        for (number, old) in spare.reversed().enumerated()
        where number >= Self.spareGuestsMax || old.settings.caller != settings.caller {
            forget(old, passing)
        }
        let guest = GuestLink(on: node, settings, serial: passing.nextSerial())
        switch settings.tracking {
        case .off: break
        case .on: guest.preface = [GuestTalk.command("client", "tracking", "on")]
        case .withoutOwnWrites:
            guest.preface = [GuestTalk.command("client", "tracking", "on", "noloop")]
        }
        // On the client's own shard, a guest's commands keep their order with those run directly.
        guest.flow = openFlow(
            to: node, shard: node == store.pendingChanges.origin ? number : shard, kind: .redis,
            first: introduction(settings, of: transport.connection(passing.connection))
        ) { shard, _, event in shard.take(event, from: guest, passing) }
        passing.guests.append(guest)
        return guest
    }

    mutating func pass(_ request: PassedRequest, to guest: GuestLink, _ passing: PassedCommands) {
        if request.serial == 0 { request.serial = passing.nextSerial() }
        if let group = request.group {
            if passing.mayMissWrites(in: group, on: guest.node) { request.catchesUp = true }
            passing.note(group, on: guest.node, writes: request.writes)
        }
        if request.catchesUp { guest.preface.append(GuestTalk.catchUp) }
        if var read = request.streamRead.take() {
            read.write(into: request)
            request.streamRead = read
        }
        let count = guest.preface.count + request.count
        guest.sent.append(
            .init(request: request, before: count - 1 - request.trailing, left: count))
        passing.sentCount += 1
        guard let flow = guest.flow else { return }
        for command in guest.preface { send(command, on: flow) }
        guest.preface = []
        send(request.bytes, on: flow)
    }

    // MARK: Receiving

    private mutating func take(_ event: FlowEvent, from guest: GuestLink, _ passing: PassedCommands)
    {
        switch event {
        case .room: break
        case .ended(let end): drop(guest, passing, mayHaveRun: end != .refused)
        case .message(let bytes, _):
            guest.replies.feed(bytes)
            while guest.flow != nil, let reply = guest.replies.next() {
                guest.held = nil
                take(reply, from: guest, passing)
            }
            holdPartialReply(of: guest)
            if guest.flow?.isPaused == false { pace(guest, passing) }
        }
    }

    /// A reply may name one long value a thousand times, so the replica's memory does not bound it.
    private mutating func holdPartialReply(of guest: GuestLink) {
        let count = guest.replies.partialCount
        guard count > ReplyMemory.copiedBytesMax else { return }
        let held = guest.held ?? memory(for: guest.settings.caller)
        guest.held = held
        let writes = guest.sent.first?.request.writes == true
        replyMemory.dropUnusedTexts(for: count - held.count)
        if held.grow(by: count - held.count, isNeeded: writes && count <= Self.passedBytesMax) {
            return
        }
        replyMemory.callForRoom()
        guest.held = nil
        guest.replies.dropPartial(for: writes ? Self.droppedReply : RESPTransaction.outOfRoom)
    }

    /// Takes no more replies while the client's output is full.
    private mutating func pace(_ guest: GuestLink, _ passing: PassedCommands) {
        guard let flow = guest.flow else { return }
        let connection = transport.connection(passing.connection)
        guard connection.isSending, connection.blockCount >= ShardSettings.outputBlocksMax else {
            if flow.isPaused { resume(flow) }
            return
        }
        pause(flow)
        after(ms: 1) { $0.pace(guest, passing) }
    }

    private mutating func take(_ reply: [UInt8], from guest: GuestLink, _ passing: PassedCommands) {
        let kind = GuestTalk.Reply(reply)
        if kind == .invalidation {
            return passInvalidation(reply, to: transport.connection(passing.connection))
        }
        if kind == .farewell { return drop(guest, passing, mayHaveRun: false) }
        // An error that answers nothing: the guest is about to close.
        guard var sent = guest.sent.first else { return drop(guest, passing, mayHaveRun: true) }
        if kind == .notRun { sent.isBounced = true }
        if kind == .answer { sent.request.streamRead?.take(reply, before: sent.before) }
        if sent.before == 0 { sent.answer = reply }
        sent.before -= 1
        sent.left -= 1
        guard sent.left == 0 else {
            guest.sent[guest.sent.startIndex] = sent
            return
        }
        guest.sent.removeFirst()
        if guest.sent.isEmpty { guest.sent = [] }
        if sent.isBounced {
            if !guest.preface.contains(GuestTalk.resume) { guest.preface.append(GuestTalk.resume) }
            bounce(sent.request, from: guest, passing, mayHaveRun: false)
        } else {
            if sent.request.writes { guest.hasWritten = true }
            sent.request.finish(&self, sent.answer)
        }
        countAnswers(1, passing)
    }

    /// Ends a guest, and all that it has not answered.
    private mutating func drop(_ guest: GuestLink, _ passing: PassedCommands, mayHaveRun: Bool) {
        let unanswered = guest.sent.map(\.request)
        guest.sent = []
        forget(guest, passing)
        for request in unanswered { bounce(request, from: guest, passing, mayHaveRun: mayHaveRun) }
        if !unanswered.isEmpty { countAnswers(unanswered.count, passing) }
    }

    private mutating func forget(_ guest: GuestLink, _ passing: PassedCommands) {
        if let flow = guest.flow.take() { close(flow) }
        passing.guests.removeAll { $0 === guest }
        // Nobody can confirm the guest's writes any more, nor tell when what it has read changes.
        if guest.hasWritten { passing.receiptsMax = 0 }
        if guest.settings.tracking != .off, !passing.isOver {
            passInvalidation(nil, to: transport.connection(passing.connection))
        }
    }

    // MARK: Sending again

    private mutating func bounce(
        _ request: PassedRequest, from guest: GuestLink, _ passing: PassedCommands, mayHaveRun: Bool
    ) {
        // A blocked command may have waited for hours between two moves.
        if request.blocks, turn.nowMs - request.lastBounceMs > Self.bouncingMsMax {
            request.retry = nil
        }
        var retry = request.retry ?? Retry(at: turn.nowMs, patienceMs: Self.bouncingMsMax)
        let verdict = retry.failed(isWrite: request.writes, mayHaveRun: mayHaveRun, at: turn.nowMs)
        if verdict == .unconfirmed { return request.finish(&self, Self.unconfirmedReply) }
        guard request.group != nil else { return request.finish(&self, GuestTalk.elsewhere) }
        // A WATCH may go to another guest now, so an EXEC must not rely on this one.
        guest.watchMark = .max - passing.nextSerial()
        if request.isWatched {
            return request.finish(&self, RESPText.nullArray(version: guest.settings.version))
        }
        guard verdict == .again else { return request.finish(&self, RESPText.error(Self.noAnswer)) }
        request.retry = retry
        request.lastBounceMs = turn.nowMs
        request.settings = guest.settings
        passing.bounced.append(request)
    }

    private mutating func countAnswers(_ count: Int, _ passing: PassedCommands) {
        passing.sentCount -= count
        guard passing.sentCount == 0 else { return }
        guard let retry = passing.bounced.first?.retry else { return continuePassing(passing) }
        after(ms: retry.pauseMs) { $0.passAgain(passing) }
    }

    private mutating func passAgain(_ passing: PassedCommands) {
        let requests = passing.bounced.sorted { $0.serial < $1.serial }
        passing.bounced = []
        for request in requests {
            guard let group = request.group, let settings = request.settings,
                let node = replica(of: group, attempts: request.retry?.attempts ?? 0)
            else {
                request.finish(&self, RESPText.error(Self.replicasDown))
                continue
            }
            if passing.isOver {
                request.finish(&self, RESPText.error(Self.noAnswer))
                continue
            }
            pass(request, to: guestLink(on: node, settings, passing, shard: group), passing)
        }
        continuePassing(passing)
    }

    private mutating func continuePassing(_ passing: PassedCommands) {
        if passing.isIdle, !passing.isOver { endWait(of: passing.connection, .passedCommands) }
    }
}
