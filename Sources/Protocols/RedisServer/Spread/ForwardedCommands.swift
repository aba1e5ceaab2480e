import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// A connection's commands on spread tables that run elsewhere. The connection has a proxied
/// session on each node that it has used: a session without a socket, with the same user, table and
/// protocol.
///
/// A request that has not run goes to another replica, and so does a read without a reply. A write
/// never runs twice.
final class ForwardedCommands {
    /// A connection keeps this many proxied sessions on a node for tables that it has selected
    /// before.
    private static var spareLinksMax: Int { 2 }

    let connection: UInt32
    /// The connection has closed.
    private(set) var isClosed = false
    private(set) var links: [ProxyLink] = []
    private var lastSerial: UInt64 = 0
    /// How many requests wait for a proxied session's reply.
    private var sentCount = 0
    /// Requests that have not run. They are sent again, in order, once all others are answered.
    private var bounced: [ForwardedRequest] = []
    /// The node that got the last command about each group; 0: none.
    private var lastNodes = [Origin](repeating: 0, count: Slot.groups)
    /// The groups that the connection has written since it last changed their node.
    private var written: GroupSet = []
    /// The most that the next WAIT may answer, because of writes on other nodes.
    private var receiptsMax: Int? = nil

    init(connection: UInt32) { self.connection = connection }

    var isIdle: Bool { sentCount == 0 && bounced.isEmpty }
    var acceptsRequests: Bool {
        bounced.isEmpty && links.allSatisfy { $0.flow?.hasCapacity != false }
    }
    /// The flow to the proxied session that is blocked, if any.
    var blockedFlow: Flow? { links.first { $0.isBlocked }?.flow }

    private func nextSerial() -> UInt64 {
        lastSerial += 1
        return lastSerial
    }

    // MARK: The order of commands

    /// Whether the group's next command could miss the connection's own writes on that node.
    func mayMissWrites(in group: Int, on node: Origin) -> Bool {
        written.has(group) && lastNodes[group] != node
    }

    /// Whether a command on that node could run before an earlier one about its group. `me` is
    /// this node.
    func mayOvertake(in group: Int, on node: Origin, me: Origin, hasPendingReplies: Bool) -> Bool {
        let last = lastNodes[group]
        guard last != 0, last != node else { return false }
        return !isIdle || (last == me && hasPendingReplies)
    }

    func recordCommand(group: Int, on node: Origin, writes: Bool) {
        if lastNodes[group] != node { written.remove(group: group) }
        if writes { written.insert(group: group) }
        lastNodes[group] = node
    }

    /// Leaves the client's command in the input until the forwarded ones are answered.
    func waitUntilIdle(on shard: inout Shard) -> HookVerdict {
        shard.pauseForCluster(shard.transport.connection(connection), until: .forwardedCommands)
        // Then it waits for another shard or for capacity, which do not report here.
        if isIdle { shard.scheduleRetry { self.resumeConnectionIfIdle(on: &$0) } }
        return .waits
    }

    private func resumeConnectionIfIdle(on shard: inout Shard) {
        guard isIdle, !isClosed else { return }
        shard.endClusterWait(ofConnection: connection, wait: .forwardedCommands)
    }

    // MARK: WAIT

    /// Asks the proxied sessions that have written. Then WAIT is parsed again and runs here, and
    /// its reply is the lowest of all. nil: WAIT runs now.
    func forwardWait(_ arguments: RESPArguments, on shard: inout Shard) -> HookVerdict? {
        let writers = links.filter(\.hasWritten)
        guard !writers.isEmpty, receiptsMax == nil,
            let wanted = RESPNumber.parseInteger(arguments[1]),
            RESPNumber.parseInteger(arguments[2]) ?? -1 >= 0,
            !shard[.redis].sessions.isMuted(shard.transport.connection(connection))
        else { return nil }
        var commands = EncodedCommands()
        commands.add(arguments, at: 0..<arguments.count)
        for link in writers {
            let request = ForwardedRequest(commands) { [self] _, reply in
                let count = Int(RESPText.parseInteger(reply) ?? 0)
                if count >= wanted, wanted > 0 { link.confirmWrites() }
                receiptsMax = min(count, receiptsMax ?? count)
            }
            forward(request, to: link, on: &shard)
        }
        return waitUntilIdle(on: &shard)
    }

    /// The most that this WAIT may answer.
    func takeReceiptsMax() -> Int? { receiptsMax.take() }

    // MARK: Sending

    /// The connection's proxied session on a node. A new one lives on the shard that `target`
    /// stands for.
    func link(
        to node: Origin, settings: ProxiedSessionSettings, shard target: Int, on shard: inout Shard
    ) -> ProxyLink {
        if let known = links.first(where: { $0.node == node && $0.settings == settings }) {
            return known
        }
        let spare = links.filter { $0.node == node && $0.isIdle }
        for (index, old) in spare.reversed().enumerated()
        where index >= Self.spareLinksMax || old.settings.caller != settings.caller {
            drop(old, mayHaveRun: false, on: &shard)
        }
        let link = ProxyLink(on: node, settings, serial: nextSerial())
        let handshake = settings.encodeHandshake(
            for: shard.transport.connection(connection), on: &shard)
        // On the client's own shard, a proxied session's commands keep their order with those run
        // directly.
        let flow = shard.openFlow(
            to: node, shard: node == shard.store.pendingChanges.origin ? shard.shardIndex : target,
            kind: .redis, first: handshake
        ) { shard, _, event in
            self.handle(event, from: link, on: &shard)
        }
        link.didOpen(flow)
        links.append(link)
        return link
    }

    func forward(_ request: ForwardedRequest, to link: ProxyLink, on shard: inout Shard) {
        request.beginAttempt(serial: nextSerial())
        if let group = request.group {
            if mayMissWrites(in: group, on: link.node) { request.requireCatchUp() }
            recordCommand(group: group, on: link.node, writes: request.writes)
        }
        sentCount += 1
        link.send(request, on: &shard)
    }

    // MARK: Receiving

    private func handle(_ event: FlowEvent, from link: ProxyLink, on shard: inout Shard) {
        switch event {
        case .writable: break
        case .ended(let end): drop(link, mayHaveRun: end != .refused, on: &shard)
        case .message(let bytes, _):
            link.receive(bytes)
            while let reply = link.nextReply() { handleReply(reply, from: link, on: &shard) }
            link.chargePartialReply(to: &shard.replyMemory)
            if link.flow?.isPaused == false { applyBackpressure(to: link, on: &shard) }
        }
    }

    /// Reads no more replies while the client's output is full.
    private func applyBackpressure(to link: ProxyLink, on shard: inout Shard) {
        guard let flow = link.flow else { return }
        let client = shard.transport.connection(connection)
        guard client.isSending, client.blockCount >= ShardSettings.outputBlocksMax else {
            if flow.isPaused { shard.resumeFlow(flow) }
            return
        }
        shard.pauseFlow(flow)
        shard.scheduleRetry { self.applyBackpressure(to: link, on: &$0) }
    }

    private func handleReply(_ reply: [UInt8], from link: ProxyLink, on shard: inout Shard) {
        let kind = ProxyControl.Reply(reply)
        if kind == .invalidation {
            return Tracking.forwardInvalidation(
                reply, to: shard.transport.connection(connection), on: &shard)
        }
        if kind == .farewell { return drop(link, mayHaveRun: false, on: &shard) }
        switch link.match(reply, hasRun: kind == .result) {
        case .unexpected: return drop(link, mayHaveRun: true, on: &shard)
        case .incomplete: return
        case .bounced(let request): retryOrFail(request, from: link, mayHaveRun: false, on: &shard)
        case .answered(let request, let result): request.finish(&shard, result)
        }
        didReceiveReplies(count: 1, on: &shard)
    }

    /// Called when the connection has closed.
    func stop(on shard: inout Shard) {
        isClosed = true
        let all = links
        for link in all { drop(link, mayHaveRun: true, on: &shard) }
    }

    /// Ends a proxied session, and retries or fails all that it has not answered.
    private func drop(_ link: ProxyLink, mayHaveRun: Bool, on shard: inout Shard) {
        let (flow, unanswered) = link.close()
        if let flow { shard.closeFlow(flow) }
        links.removeAll { $0 === link }
        // Nobody can confirm the proxied session's writes any more, nor tell when what it has read
        // changes.
        if link.hasWritten { receiptsMax = 0 }
        if link.settings.tracking != .off, !isClosed {
            Tracking.forwardInvalidation(
                nil, to: shard.transport.connection(connection), on: &shard)
        }
        for request in unanswered {
            retryOrFail(request, from: link, mayHaveRun: mayHaveRun, on: &shard)
        }
        if !unanswered.isEmpty { didReceiveReplies(count: unanswered.count, on: &shard) }
    }

    // MARK: Sending again

    private func retryOrFail(
        _ request: ForwardedRequest, from link: ProxyLink, mayHaveRun: Bool, on shard: inout Shard
    ) {
        let verdict = request.recordFailure(
            with: link.settings, mayHaveRun: mayHaveRun, at: shard.turn.nowMs)
        if verdict == .unconfirmed {
            // Client libraries repeat a command after CLUSTERDOWN and TRYAGAIN, but not after this.
            let error =
                "UNCONFIRMED The key's node stopped responding: the write may still take effect"
            return request.finish(&shard, RESPText.error(error))
        }
        guard request.group != nil else { return request.finish(&shard, ProxyControl.notRunReply) }
        // A WATCH may go to another proxied session now, so an EXEC must not rely on this one.
        link.forgetWatches(serial: nextSerial())
        if request.isWatched {
            return request.finish(&shard, RESPText.nullArray(version: link.settings.version))
        }
        guard verdict == .again else {
            return request.finish(&shard, RESPText.error(RedisError.noReplica))
        }
        bounced.append(request)
    }

    private func didReceiveReplies(count: Int, on shard: inout Shard) {
        sentCount -= count
        guard sentCount == 0 else { return }
        guard let retry = bounced.first?.failure?.retry else {
            return resumeConnectionIfIdle(on: &shard)
        }
        shard.after(ms: retry.pauseMs) { self.resendBouncedRequests(on: &$0) }
    }

    private func resendBouncedRequests(on shard: inout Shard) {
        let requests = exchange(&bounced, with: []).sorted { $0.serial < $1.serial }
        for request in requests {
            guard let group = request.group, let (retry, settings, _) = request.failure,
                let node = shard.chooseReplica(ofGroup: group, attempts: retry.attempts)
            else {
                request.finish(&shard, RESPText.error(RedisError.replicasDown))
                continue
            }
            if isClosed {
                request.finish(&shard, RESPText.error(RedisError.noReplica))
                continue
            }
            let next = link(to: node, settings: settings, shard: group, on: &shard)
            forward(request, to: next, on: &shard)
        }
        resumeConnectionIfIdle(on: &shard)
    }
}

extension RedisError {
    static var noReplica: StaticString { "TRYAGAIN No replica of this key accepts the command" }
    static var replicasDown: StaticString { "CLUSTERDOWN No replica of this key is alive" }
}
