import Buffers
import Cluster
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Sends requests to a connection's guests, and takes their replies. A request that has not run
/// goes to another replica, and so does a read without a reply. A write never runs twice.
enum GuestLinks {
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

    static func settings(of session: RESPSessionID, on shard: borrowing Shard) -> GuestSettings {
        let context = shard[.sessions][session].context
        let options = shard[.sessions][session].tracking?.options
        var tracking = GuestSettings.Tracking.off
        if let options, options.mode != .broadcast {
            tracking = options.hasNoLoop ? .withoutOwnWrites : .on
        }
        return GuestSettings(
            table: context.table, caller: context.caller, version: context.version,
            readsLocally: shard[.sessions][session].readsLocally, tracking: tracking)
    }

    // MARK: The client's connection

    /// Leaves the command in the input until the passed ones are answered.
    static func awaitPassed(
        _ connection: Connection, _ passing: PassedCommands, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        shard.pauseForCluster(connection, until: .forwardedCommands)
        // Then it waits for another shard or for room, which do not report here.
        if passing.isIdle { shard.scheduleRetry { continuePassing(passing, on: &$0) } }
        return .waits
    }

    /// Takes the next place among the connection's replies. nil: the connection has closed.
    /// `isNeeded`: the reply may have values that are no longer stored, so it is never dropped.
    static func awaitPassedReply(
        _ connection: Connection, pauses: Bool, isNeeded: Bool = false, on shard: inout Shard
    ) -> ReplyTaker? {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open, let slot = shard.reserveReplySlot(orDisconnect: connection)
        else {
            return nil
        }
        let ticket = CommandMail.awaitCommandReply(connection, in: slot, pauses: pauses, on: &shard)
        return { answer(ticket, passed: $1, isNeeded: isNeeded, on: &$0) }
    }

    private static func answer(
        _ ticket: UInt64, passed reply: [UInt8], isNeeded: Bool, on shard: inout Shard
    ) {
        var text = reply
        var parts = [LongText.Part]()
        if reply.count > ReplyMemory.inlineBytesMax {
            // The client may be slow to read it.
            shard.replyMemory.tenant = shard.tenant(ofTicket: ticket)
            let isHeld = shard.replyMemory.tryAcquire(reply.count - 1)
            guard isHeld || isNeeded else {
                shard.replyMemory.signalMemoryPressure()
                return answer(ticket, passed: RESPTransaction.outOfRoom, isNeeded: true, on: &shard)
            }
            let rest = SharedBytes(
                reply.count - 1, countedIn: shard.clientMemory, isCounted: isHeld
            ) {
                writer in
                unsafe reply.dropFirst().withUnsafeBytes { unsafe writer.write($0) }
            }
            text = [reply[0]]
            parts = [LongText.Part(at: 1, part: LongPart(rest))]
        }
        CommandMail.postReply(
            text.bytes, parts, telling: 0, to: shard.shardIndex, ticket: ticket, on: &shard)
    }

    /// Called when the connection has closed.
    static func endPassing(_ passing: PassedCommands, on shard: inout Shard) {
        passing.isOver = true
        for guest in passing.guests { drop(guest, passing, mayHaveRun: true, on: &shard) }
    }

    /// CLIENT UNBLOCK. False: no guest is blocked.
    static func unblockPassed(_ passing: PassedCommands, error: String?, on shard: inout Shard)
        -> Bool
    {
        let guest = passing.guests.first { $0.sent.last?.request.blocks == true }
        guard let flow = guest?.flow else { return false }
        shard.sendFlowMessage(Array((error ?? "").utf8), tag: GuestTalk.unblockTag, on: flow)
        return true
    }

    // MARK: Sending

    /// The connection's guest on a node. A new one lives on the shard that `shard` stands for.
    static func guestLink(
        at node: Origin, _ settings: GuestSettings, _ passing: PassedCommands, shard target: Int,
        on shard: inout Shard
    ) -> GuestLink {
        if let known = passing.guests.first(where: { $0.node == node && $0.settings == settings }) {
            return known
        }
        let spare = passing.guests.filter { $0.node == node && $0.sent.isEmpty }
        for (number, old) in spare.reversed().enumerated()
        where number >= spareGuestsMax || old.settings.caller != settings.caller {
            forget(old, passing, on: &shard)
        }
        let guest = GuestLink(on: node, settings, serial: passing.nextSerial())
        switch settings.tracking {
        case .off: break
        case .on: guest.preface = [GuestTalk.command("client", "tracking", "on")]
        case .withoutOwnWrites:
            guest.preface = [GuestTalk.command("client", "tracking", "on", "noloop")]
        }
        // On the client's own shard, a guest's commands keep their order with those run directly.
        guest.flow = shard.openFlow(
            to: node, shard: node == shard.store.pendingChanges.origin ? shard.shardIndex : target,
            kind: .redis,
            first: Guests.introduction(
                settings, of: shard.transport.connection(passing.connection), on: &shard)
        ) { shard, _, event in take(event, from: guest, passing, on: &shard) }
        passing.guests.append(guest)
        return guest
    }

    static func pass(
        _ request: PassedRequest, to guest: GuestLink, _ passing: PassedCommands,
        on shard: inout Shard
    ) {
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
        for command in guest.preface { shard.sendFlowMessage(command, on: flow) }
        guest.preface = []
        shard.sendFlowMessage(request.bytes, on: flow)
    }

    // MARK: Receiving

    private static func take(
        _ event: FlowEvent, from guest: GuestLink, _ passing: PassedCommands, on shard: inout Shard
    ) {
        switch event {
        case .writable: break
        case .ended(let end): drop(guest, passing, mayHaveRun: end != .refused, on: &shard)
        case .message(let bytes, _):
            guest.replies.feed(bytes)
            while guest.flow != nil, let reply = guest.replies.next() {
                guest.held = nil
                take(reply, from: guest, passing, on: &shard)
            }
            holdPartialReply(of: guest, on: &shard)
            if guest.flow?.isPaused == false { pace(guest, passing, on: &shard) }
        }
    }

    /// A reply may name one long value a thousand times, so the replica's memory does not bound it.
    private static func holdPartialReply(of guest: GuestLink, on shard: inout Shard) {
        let count = guest.replies.partialCount
        guard count > ReplyMemory.copiedBytesMax else { return }
        let held = guest.held ?? shard.makeMemoryReservation(for: guest.settings.caller)
        guest.held = held
        let writes = guest.sent.first?.request.writes == true
        shard.replyMemory.dropUnusedTexts(for: count - held.count)
        if held.tryGrow(
            by: count - held.count, isNeeded: writes && count <= SpreadCommands.passedBytesMax)
        {
            return
        }
        shard.replyMemory.signalMemoryPressure()
        guest.held = nil
        guest.replies.dropPartial(for: writes ? droppedReply : RESPTransaction.outOfRoom)
    }

    /// Takes no more replies while the client's output is full.
    private static func pace(_ guest: GuestLink, _ passing: PassedCommands, on shard: inout Shard) {
        guard let flow = guest.flow else { return }
        let connection = shard.transport.connection(passing.connection)
        guard connection.isSending, connection.blockCount >= ShardSettings.outputBlocksMax else {
            if flow.isPaused { shard.resumeFlow(flow) }
            return
        }
        shard.pauseFlow(flow)
        shard.scheduleRetry { pace(guest, passing, on: &$0) }
    }

    private static func take(
        _ reply: [UInt8], from guest: GuestLink, _ passing: PassedCommands, on shard: inout Shard
    ) {
        let kind = GuestTalk.Reply(reply)
        if kind == .invalidation {
            return Tracking.passInvalidation(
                reply, to: shard.transport.connection(passing.connection), on: &shard)
        }
        if kind == .farewell { return drop(guest, passing, mayHaveRun: false, on: &shard) }
        // An error that answers nothing: the guest is about to close.
        guard var sent = guest.sent.first else {
            return drop(guest, passing, mayHaveRun: true, on: &shard)
        }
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
            bounce(sent.request, from: guest, passing, mayHaveRun: false, on: &shard)
        } else {
            if sent.request.writes { guest.hasWritten = true }
            sent.request.finish(&shard, sent.answer)
        }
        countAnswers(1, passing, on: &shard)
    }

    /// Ends a guest, and all that it has not answered.
    private static func drop(
        _ guest: GuestLink, _ passing: PassedCommands, mayHaveRun: Bool, on shard: inout Shard
    ) {
        let unanswered = guest.sent.map(\.request)
        guest.sent = []
        forget(guest, passing, on: &shard)
        for request in unanswered {
            bounce(request, from: guest, passing, mayHaveRun: mayHaveRun, on: &shard)
        }
        if !unanswered.isEmpty { countAnswers(unanswered.count, passing, on: &shard) }
    }

    private static func forget(_ guest: GuestLink, _ passing: PassedCommands, on shard: inout Shard)
    {
        if let flow = guest.flow.take() { shard.closeFlow(flow) }
        passing.guests.removeAll { $0 === guest }
        // Nobody can confirm the guest's writes any more, nor tell when what it has read changes.
        if guest.hasWritten { passing.receiptsMax = 0 }
        if guest.settings.tracking != .off, !passing.isOver {
            Tracking.passInvalidation(
                nil, to: shard.transport.connection(passing.connection), on: &shard)
        }
    }

    // MARK: Sending again

    private static func bounce(
        _ request: PassedRequest, from guest: GuestLink, _ passing: PassedCommands,
        mayHaveRun: Bool, on shard: inout Shard
    ) {
        // A blocked command may have waited for hours between two moves.
        if request.blocks, shard.turn.nowMs - request.lastBounceMs > bouncingMsMax {
            request.retry = nil
        }
        var retry = request.retry ?? Retry(at: shard.turn.nowMs, timeoutMs: bouncingMsMax)
        let verdict = retry.recordFailure(
            isWrite: request.writes, mayHaveRun: mayHaveRun, at: shard.turn.nowMs)
        if verdict == .unconfirmed { return request.finish(&shard, unconfirmedReply) }
        guard request.group != nil else { return request.finish(&shard, GuestTalk.elsewhere) }
        // A WATCH may go to another guest now, so an EXEC must not rely on this one.
        guest.watchMark = .max - passing.nextSerial()
        if request.isWatched {
            return request.finish(&shard, RESPText.nullArray(version: guest.settings.version))
        }
        guard verdict == .again else { return request.finish(&shard, RESPText.error(noAnswer)) }
        request.retry = retry
        request.lastBounceMs = shard.turn.nowMs
        request.settings = guest.settings
        passing.bounced.append(request)
    }

    private static func countAnswers(_ count: Int, _ passing: PassedCommands, on shard: inout Shard)
    {
        passing.sentCount -= count
        guard passing.sentCount == 0 else { return }
        guard let retry = passing.bounced.first?.retry else {
            return continuePassing(passing, on: &shard)
        }
        shard.after(ms: retry.pauseMs) { passAgain(passing, on: &$0) }
    }

    private static func passAgain(_ passing: PassedCommands, on shard: inout Shard) {
        let requests = passing.bounced.sorted { $0.serial < $1.serial }
        passing.bounced = []
        for request in requests {
            guard let group = request.group, let settings = request.settings,
                let node = shard.chooseReplica(
                    ofGroup: group, attempts: request.retry?.attempts ?? 0)
            else {
                request.finish(&shard, RESPText.error(SpreadCommands.replicasDown))
                continue
            }
            if passing.isOver {
                request.finish(&shard, RESPText.error(noAnswer))
                continue
            }
            pass(
                request, to: guestLink(at: node, settings, passing, shard: group, on: &shard),
                passing, on: &shard)
        }
        continuePassing(passing, on: &shard)
    }

    private static func continuePassing(_ passing: PassedCommands, on shard: inout Shard) {
        if passing.isIdle, !passing.isOver {
            shard.endClusterWait(ofConnection: passing.connection, wait: .forwardedCommands)
        }
    }
}
