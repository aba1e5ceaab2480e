public import Cluster
import Machine
import Replication
import Safety
import Storage
import Synchronization

/// Opens, feeds and ends flows. Their packets leave at the end of a turn, after the commit point.
extension Shard {
    /// How long a shard handles packets in one turn.
    private static var flowsNsMax: UInt64 { 1_000_000 }

    /// Begins to serve a flow whose first message has come.
    private mutating func acceptFlow(_ flow: Flow, kind: FlowKind, first: [UInt8]) {
        switch kind {
        case .work: acceptForwardedWork(on: flow, first: first)
        case .farewell: markPeerStopping(flow.peer)
        case .count: serveGatherJob(PrefixCount.self, on: flow, request: first)
        case .deletion: serveGatherJob(PrefixDeletion.self, on: flow, request: first)
        case .census: serveGatherJob(TableCensus.self, on: flow, request: first)
        case .sight: serveGatherJob(VisibilityCheck.self, on: flow, request: first)
        case .restore: serveGatherJob(RestoreJob.self, on: flow, request: first)
        case .restoreCheck: serveGatherJob(RestoreCheck.self, on: flow, request: first)
        default:
            guard let handler = extensions.flows[kind] else { return refuseFlow(flow) }
            handler.invoke(flow, first, &self)
        }
    }

    /// The flow reaches the shard `shard` modulo the other node's number of shards. The other node
    /// may be this one.
    public mutating func openFlow(
        to peer: Origin, shard: Int, kind: FlowKind, first: [UInt8], handler: @escaping Flow.Handler
    ) -> Flow {
        let table = peers.flows
        table.lastNumber += 1
        let name = Flow.Name(
            peer: peer, number: UInt64(shardIndex) << 48 | table.lastNumber, isOpener: true)
        let flow = Flow(name, toShard: UInt16(truncatingIfNeeded: shard), in: table)
        flow.handler = handler
        if kind.isAnsweredPromptly { flow.replyTimeoutS = Flow.promptReplyS }
        flow.enqueuePacket(.open, value: UInt32(kind.rawValue))
        sendFlowMessage(first, on: flow)
        return flow
    }

    /// Sends one message, and calls `then` with the first message that comes back.
    public mutating func callPeer(
        _ peer: Origin, shard: Int, kind: FlowKind, request bytes: [UInt8],
        then: @escaping (inout Shard, Result<[UInt8], FlowEnd>) -> Void
    ) {
        _ = openFlow(to: peer, shard: shard, kind: kind, first: bytes) { shard, flow, event in
            switch event {
            case .message(let reply, _):
                shard.closeFlow(flow)
                then(&shard, .success(reply))
            case .ended(let end): then(&shard, .failure(end))
            case .writable: break
            }
        }
    }

    /// Never refuses a message. The caller bounds what it sends by `hasCapacity`.
    public mutating func sendFlowMessage(_ bytes: [UInt8], tag: UInt8 = 0, on flow: Flow) {
        flow.enqueue(message: bytes, tag: tag)
        flushFlowsLater()
    }

    /// Ends a flow. Its handler is not called again.
    public mutating func closeFlow(_ flow: Flow) {
        flow.enqueuePacket(.close)
        releaseFlow(flow)
    }

    /// Like `closeFlow`, but promises that no unanswered request of the flow has run or will run.
    public mutating func refuseFlow(_ flow: Flow) {
        flow.enqueuePacket(.refuse)
        releaseFlow(flow)
    }

    /// Messages still arrive, but the sender gets no credit until `resumeFlow`.
    package func pauseFlow(_ flow: Flow) { flow.isPaused = true }

    /// Lets the other end of a paused flow send again.
    public mutating func resumeFlow(_ flow: Flow) {
        flow.isPaused = false
        flushFlowsLater()
    }

    private mutating func releaseFlow(_ flow: Flow) {
        flow.close()
        flushFlowsLater()
        releaseGrants(of: flow)
    }

    // MARK: Packets

    mutating func flushFlowsLater() { peers.transfers.didQueueFlowPackets() }

    /// Called at the end of a turn.
    mutating func flushFlows() {
        let table = peers.flows
        guard !table.outgoing.isEmpty else { return }
        for (peer, packets) in table.outgoing {
            if peer == store.pendingChanges.origin {
                peers.exchange.deliverToShards(packets, from: peer)
            } else {
                let generation = table.generations[peer] ?? 0
                peers.exchange.enqueueForThread(.flows(packets, to: peer, generation: generation))
            }
        }
        table.outgoing.removeAll(keepingCapacity: true)
    }

    mutating func receiveFlowPackets() {
        let table = peers.flows
        let endNs = Clock.monotonicNs() + Self.flowsNsMax
        // A forwarded request must meet the rules that were in force when it was sent.
        applyNewGuards()
        while let news = table.incoming.first {
            switch news {
            case .packets(let packets, let peer):
                while table.handled < packets.count {
                    guard table.handled % 8 != 0 || Clock.monotonicNs() < endNs else {
                        return peers.exchange.send(.flows(.packets([], from: peer)), to: shardIndex)
                    }
                    table.handled += 1
                    receiveFlowPacket(packets[table.handled - 1], from: peer)
                }
            case .broke(let peer, let generation):
                table.generations[peer] = generation
                abortFlows(with: peer)
            }
            table.handled = 0
            table.incoming.removeFirst()
        }
        table.incoming = []
    }

    /// nil stands for all nodes.
    mutating func abortFlows(with peer: Origin?) {
        let table = peers.flows
        table.outgoing = table.outgoing.filter { $0.key != peer ?? $0.key }
        let flows = table.open.values.filter { $0.peer == peer ?? $0.peer }
        for flow in flows where flow.isOpen { handleFlowEvent(.ended(.broken), of: flow) }
    }

    /// Call once a second. A link lives on the heartbeats of two cluster threads, so it does not
    /// break when a shard of the other node hangs.
    mutating func abortOverdueFlows() {
        let overdue = peers.flows.open.values.filter { $0.countSecond() }
        for flow in overdue where flow.isOpen {
            flow.enqueuePacket(.close)
            handleFlowEvent(.ended(.broken), of: flow)
        }
    }

    /// The journal did not take this turn's writes, so no message may confirm them.
    mutating func withholdFlowMessages() {
        let table = peers.flows
        for (peer, packets) in table.outgoing {
            table.outgoing[peer] = packets.map { packet in
                var packet = packet
                if packet.kind == .message {
                    packet.kind = .close
                    packet.bytes = []
                }
                return packet
            }
            for packet in packets where packet.kind == .message {
                let name = Flow.Name(peer: peer, number: packet.flow, isOpener: packet.isFromOpener)
                guard let flow = table.open[name] else { continue }
                runLater(onShard: shardIndex) {
                    if flow.isOpen { $0.handleFlowEvent(.ended(.broken), of: flow) }
                }
            }
        }
    }

    /// The node has just stopped being ready, and the other node may not know it yet.
    func isNotReady(for peer: Origin) -> Bool {
        peer != store.pendingChanges.origin
            && turn.nowMs < peers.exchange.refusesUntilMs.load(ordering: .relaxed)
    }

    private mutating func receiveFlowPacket(_ packet: FlowPacket, from peer: Origin) {
        let name = Flow.Name(peer: peer, number: packet.flow, isOpener: !packet.isFromOpener)
        if let flow = peers.flows.open[name] {
            if let event = flow.receive(packet) { handleFlowEvent(event, of: flow) }
            flow.sendCreditIfDue()
            if !peers.flows.outgoing.isEmpty { flushFlowsLater() }
        } else if packet.kind == .open, packet.isFromOpener {
            let flow = Flow(name, toShard: UInt16(packet.flow >> 48), in: peers.flows)
            let isStopping = acceptsNoMoreRequests && peer != store.pendingChanges.origin
            guard !isLoading, !isStopping,
                let kind = FlowKind(rawValue: UInt8(clamping: packet.value)),
                kind == .farewell || !isNotReady(for: peer)
            else { return refuseFlow(flow) }
            flow.handler = { shard, flow, event in
                guard case .message(let first, _) = event else { return }
                flow.handler = { _, _, _ in }
                shard.acceptFlow(flow, kind: kind, first: first)
            }
        }
    }

    private mutating func handleFlowEvent(_ event: FlowEvent, of flow: Flow) {
        let handler = flow.handler
        if case .ended = event { releaseFlow(flow) }
        handler(&self, flow, event)
    }
}
