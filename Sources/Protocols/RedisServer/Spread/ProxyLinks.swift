import Buffers
import Cluster
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Sends requests to a connection's proxied sessions, and takes their replies. A request that has
/// not run goes to another replica, and so does a read without a reply. A write never runs twice.
enum ProxyLinks {
    typealias ReplyHandler = (inout Shard, [UInt8]) -> Void

    /// How long a command looks for a replica, as docs/reference/spread-redis.md promises.
    static var retryMsMax: UInt64 { 5000 }
    /// A connection keeps this many proxied sessions on a node for tables that it has selected
    /// before.
    private static var spareLinksMax: Int { 2 }

    static var noReplicaError: StaticString {
        "TRYAGAIN No replica of this key accepts the command"
    }
    /// Client libraries repeat a command after CLUSTERDOWN and TRYAGAIN, but not after this.
    private static var unconfirmedReply: [UInt8] {
        RESPText.error(
            "UNCONFIRMED The key's node stopped responding: the write may still take effect")
    }

    private static var droppedReply: [UInt8] {
        RESPText.error("ERR The command has run, but this node has no memory for its reply")
    }

    static func settings(of session: RESPSessionID, on shard: borrowing Shard)
        -> ProxiedSessionSettings
    {
        let context = shard[.redis].sessions[session].context
        let options = shard[.redis].sessions[session].tracking?.options
        var tracking = ProxiedSessionSettings.Tracking.off
        if let options, options.mode != .broadcast {
            tracking = options.hasNoLoop ? .withoutOwnWrites : .on
        }
        return ProxiedSessionSettings(
            table: context.table, caller: context.caller,
            apiKey: shard[.redis].sessions[session].login.apiKey,
            version: context.version, readsLocally: shard[.redis].sessions[session].readsLocally,
            tracking: tracking)
    }

    // MARK: The client's connection

    /// Leaves the command in the input until the forwarded ones are answered.
    static func waitForForwardedCommands(
        _ connection: Connection, _ forwarding: ForwardedCommands, on shard: inout Shard
    ) -> HookVerdict {
        shard.pauseForCluster(connection, until: .forwardedCommands)
        // Then it waits for another shard or for capacity, which do not report here.
        if forwarding.isIdle { shard.scheduleRetry { resumeConnectionIfIdle(forwarding, on: &$0) } }
        return .waits
    }

    /// Reserves the next position among the connection's replies. nil: the connection has closed.
    /// `isNeeded`: the reply may have values that are no longer stored, so it is never dropped.
    static func reserveReplyHandler(
        _ connection: Connection, pauses: Bool, isNeeded: Bool = false, on shard: inout Shard
    ) -> ReplyHandler? {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open, let slot = shard.reserveReplySlot(orDisconnect: connection)
        else {
            return nil
        }
        let ticket = CommandMail.reserveReplyTicket(
            for: connection, in: slot, pauses: pauses, on: &shard)
        return { deliverForwardedReply(ticket: ticket, $1, isNeeded: isNeeded, on: &$0) }
    }

    private static func deliverForwardedReply(
        ticket: UInt64, _ reply: [UInt8], isNeeded: Bool, on shard: inout Shard
    ) {
        var text = reply
        var parts = [LongText.Part]()
        if reply.count > ReplyMemory.inlineBytesMax {
            // The client may be slow to read it.
            let tenant = shard.tenant(ofTicket: ticket) ?? .backend
            let isHeld = shard.replyMemory.tryAcquire(reply.count - 1, for: tenant)
            guard isHeld || isNeeded else {
                shard.replyMemory.signalMemoryPressure()
                return deliverForwardedReply(
                    ticket: ticket, RESPTransaction.outOfClientMemory, isNeeded: true, on: &shard)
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
            text.bytes, parts: parts, revealing: 0, to: shard.shardIndex, ticket: ticket, on: &shard
        )
    }

    /// Called when the connection has closed.
    static func stopForwarding(_ forwarding: ForwardedCommands, on shard: inout Shard) {
        forwarding.isClosed = true
        for link in forwarding.links {
            dropLinkAndRetryRequests(link, forwarding: forwarding, mayHaveRun: true, on: &shard)
        }
    }

    /// CLIENT UNBLOCK. False: no proxied session is blocked.
    static func unblockForwardedCommand(
        _ forwarding: ForwardedCommands, error: String?, on shard: inout Shard
    )
        -> Bool
    {
        let link = forwarding.links.first { $0.sent.last?.request.blocks == true }
        guard let flow = link?.flow else { return false }
        shard.sendFlowMessage(Array((error ?? "").utf8), tag: ProxyControl.unblockTag, on: flow)
        return true
    }

    // MARK: Sending

    /// The connection's proxied session on a node. A new one lives on the shard that `shard` stands
    /// for.
    static func findOrOpenLink(
        at node: Origin, settings: ProxiedSessionSettings, forwarding: ForwardedCommands,
        shard target: Int, on shard: inout Shard
    ) -> ProxyLink {
        if let known = forwarding.links.first(where: { $0.node == node && $0.settings == settings })
        {
            return known
        }
        let spare = forwarding.links.filter { $0.node == node && $0.sent.isEmpty }
        for (index, old) in spare.reversed().enumerated()
        where index >= spareLinksMax || old.settings.caller != settings.caller {
            closeLink(old, forwarding: forwarding, on: &shard)
        }
        let link = ProxyLink(on: node, settings, serial: forwarding.nextSerial())
        switch settings.tracking {
        case .off: break
        case .on: link.preface = [ProxyControl.encodeCommand("client", "tracking", "on")]
        case .withoutOwnWrites:
            link.preface = [ProxyControl.encodeCommand("client", "tracking", "on", "noloop")]
        }
        // On the client's own shard, a proxied session's commands keep their order with those run
        // directly.
        link.flow = shard.openFlow(
            to: node, shard: node == shard.store.pendingChanges.origin ? shard.shardIndex : target,
            kind: .redis,
            first: ProxiedSessions.encodeHandshake(
                settings, of: shard.transport.connection(forwarding.connection), on: &shard)
        ) { shard, _, event in
            handleFlowEvent(event, from: link, forwarding: forwarding, on: &shard)
        }
        forwarding.links.append(link)
        return link
    }

    static func forward(
        _ request: ForwardedRequest, to link: ProxyLink, forwarding: ForwardedCommands,
        on shard: inout Shard
    ) {
        if request.serial == 0 { request.serial = forwarding.nextSerial() }
        if let group = request.group {
            if forwarding.mayMissWrites(in: group, on: link.node) { request.catchesUp = true }
            forwarding.recordCommand(group: group, on: link.node, writes: request.writes)
        }
        if request.catchesUp { link.preface.append(ProxyControl.catchUp) }
        if var read = request.streamRead.take() {
            read.encodeWithIDQueries(into: request)
            request.streamRead = read
        }
        let count = link.preface.count + request.count
        link.sent.append(
            .init(request: request, before: count - 1 - request.trailing, left: count))
        forwarding.sentCount += 1
        guard let flow = link.flow else { return }
        for command in link.preface { shard.sendFlowMessage(command, on: flow) }
        link.preface = []
        shard.sendFlowMessage(request.bytes, on: flow)
    }

    // MARK: Receiving

    private static func handleFlowEvent(
        _ event: FlowEvent, from link: ProxyLink, forwarding: ForwardedCommands,
        on shard: inout Shard
    ) {
        switch event {
        case .writable: break
        case .ended(let end):
            dropLinkAndRetryRequests(
                link, forwarding: forwarding, mayHaveRun: end != .refused, on: &shard)
        case .message(let bytes, _):
            link.replies.feed(bytes)
            while link.flow != nil, let reply = link.replies.nextReply() {
                link.held = nil
                handleReply(reply, from: link, forwarding: forwarding, on: &shard)
            }
            chargePartialReply(of: link, on: &shard)
            if link.flow?.isPaused == false {
                applyBackpressure(to: link, forwarding: forwarding, on: &shard)
            }
        }
    }

    /// A reply may name one long value a thousand times, so the replica's memory does not bound it.
    private static func chargePartialReply(of link: ProxyLink, on shard: inout Shard) {
        let count = link.replies.partialCount
        guard count > ReplyMemory.copiedBytesMax else { return }
        let held = link.held ?? shard.makeMemoryReservation(for: link.settings.caller)
        link.held = held
        let writes = link.sent.first?.request.writes == true
        shard.replyMemory.dropUnusedTexts(for: count - held.count)
        if held.tryGrow(
            by: count - held.count, isNeeded: writes && count <= SpreadCommands.forwardedBytesMax)
        {
            return
        }
        shard.replyMemory.signalMemoryPressure()
        link.held = nil
        link.replies.dropPartialReply(
            replacingWith: writes ? droppedReply : RESPTransaction.outOfClientMemory)
    }

    /// Reads no more replies while the client's output is full.
    private static func applyBackpressure(
        to link: ProxyLink, forwarding: ForwardedCommands, on shard: inout Shard
    ) {
        guard let flow = link.flow else { return }
        let connection = shard.transport.connection(forwarding.connection)
        guard connection.isSending, connection.blockCount >= ShardSettings.outputBlocksMax else {
            if flow.isPaused { shard.resumeFlow(flow) }
            return
        }
        shard.pauseFlow(flow)
        shard.scheduleRetry { applyBackpressure(to: link, forwarding: forwarding, on: &$0) }
    }

    private static func handleReply(
        _ reply: [UInt8], from link: ProxyLink, forwarding: ForwardedCommands, on shard: inout Shard
    ) {
        let kind = ProxyControl.Reply(reply)
        if kind == .invalidation {
            return Tracking.forwardInvalidation(
                reply, to: shard.transport.connection(forwarding.connection), on: &shard)
        }
        if kind == .farewell {
            return dropLinkAndRetryRequests(
                link, forwarding: forwarding, mayHaveRun: false, on: &shard)
        }
        // An error that answers nothing: the proxied session is about to close.
        guard var sent = link.sent.first else {
            return dropLinkAndRetryRequests(
                link, forwarding: forwarding, mayHaveRun: true, on: &shard)
        }
        if kind == .notRun { sent.isBounced = true }
        if kind == .result {
            sent.request.streamRead?.resolveID(from: reply, repliesBefore: sent.before)
        }
        if sent.before == 0 { sent.reply = reply }
        sent.before -= 1
        sent.left -= 1
        guard sent.left == 0 else {
            link.sent[link.sent.startIndex] = sent
            return
        }
        link.sent.removeFirst()
        if link.sent.isEmpty { link.sent = [] }
        if sent.isBounced {
            if !link.preface.contains(ProxyControl.resume) {
                link.preface.append(ProxyControl.resume)
            }
            retryOrFail(
                sent.request, from: link, forwarding: forwarding, mayHaveRun: false, on: &shard)
        } else {
            if sent.request.writes { link.hasWritten = true }
            sent.request.finish(&shard, sent.reply)
        }
        didReceiveReplies(count: 1, forwarding: forwarding, on: &shard)
    }

    /// Ends a proxied session, and all that it has not answered.
    private static func dropLinkAndRetryRequests(
        _ link: ProxyLink, forwarding: ForwardedCommands, mayHaveRun: Bool, on shard: inout Shard
    ) {
        let unfinished = link.sent.map(\.request)
        link.sent = []
        closeLink(link, forwarding: forwarding, on: &shard)
        for request in unfinished {
            retryOrFail(
                request, from: link, forwarding: forwarding, mayHaveRun: mayHaveRun, on: &shard)
        }
        if !unfinished.isEmpty {
            didReceiveReplies(count: unfinished.count, forwarding: forwarding, on: &shard)
        }
    }

    private static func closeLink(
        _ link: ProxyLink, forwarding: ForwardedCommands, on shard: inout Shard
    ) {
        if let flow = link.flow.take() { shard.closeFlow(flow) }
        forwarding.links.removeAll { $0 === link }
        // Nobody can confirm the proxied session's writes any more, nor tell when what it has read
        // changes.
        if link.hasWritten { forwarding.receiptsMax = 0 }
        if link.settings.tracking != .off, !forwarding.isClosed {
            Tracking.forwardInvalidation(
                nil, to: shard.transport.connection(forwarding.connection), on: &shard)
        }
    }

    // MARK: Sending again

    private static func retryOrFail(
        _ request: ForwardedRequest, from link: ProxyLink, forwarding: ForwardedCommands,
        mayHaveRun: Bool, on shard: inout Shard
    ) {
        // A blocked command may have waited for hours between two moves.
        if request.blocks, shard.turn.nowMs - request.lastBounceMs > retryMsMax {
            request.retry = nil
        }
        var retry = request.retry ?? Retry(at: shard.turn.nowMs, timeoutMs: retryMsMax)
        let verdict = retry.recordFailure(
            isWrite: request.writes, mayHaveRun: mayHaveRun, at: shard.turn.nowMs)
        if verdict == .unconfirmed { return request.finish(&shard, unconfirmedReply) }
        guard request.group != nil else { return request.finish(&shard, ProxyControl.notRunReply) }
        // A WATCH may go to another proxied session now, so an EXEC must not rely on this one.
        link.watchMark = .max - forwarding.nextSerial()
        if request.isWatched {
            return request.finish(&shard, RESPText.nullArray(version: link.settings.version))
        }
        guard verdict == .again else {
            return request.finish(&shard, RESPText.error(noReplicaError))
        }
        request.retry = retry
        request.lastBounceMs = shard.turn.nowMs
        request.settings = link.settings
        forwarding.bounced.append(request)
    }

    private static func didReceiveReplies(
        count: Int, forwarding: ForwardedCommands, on shard: inout Shard
    ) {
        forwarding.sentCount -= count
        guard forwarding.sentCount == 0 else { return }
        guard let retry = forwarding.bounced.first?.retry else {
            return resumeConnectionIfIdle(forwarding, on: &shard)
        }
        shard.after(ms: retry.pauseMs) { resendBouncedRequests(forwarding, on: &$0) }
    }

    private static func resendBouncedRequests(
        _ forwarding: ForwardedCommands, on shard: inout Shard
    ) {
        let requests = forwarding.bounced.sorted { $0.serial < $1.serial }
        forwarding.bounced = []
        for request in requests {
            guard let group = request.group, let settings = request.settings,
                let node = shard.chooseReplica(
                    ofGroup: group, attempts: request.retry?.attempts ?? 0)
            else {
                request.finish(&shard, RESPText.error(SpreadCommands.replicasDown))
                continue
            }
            if forwarding.isClosed {
                request.finish(&shard, RESPText.error(noReplicaError))
                continue
            }
            forward(
                request,
                to: findOrOpenLink(
                    at: node, settings: settings, forwarding: forwarding, shard: group, on: &shard),
                forwarding: forwarding, on: &shard)
        }
        resumeConnectionIfIdle(forwarding, on: &shard)
    }

    private static func resumeConnectionIfIdle(
        _ forwarding: ForwardedCommands, on shard: inout Shard
    ) {
        if forwarding.isIdle, !forwarding.isClosed {
            shard.endClusterWait(ofConnection: forwarding.connection, wait: .forwardedCommands)
        }
    }
}
