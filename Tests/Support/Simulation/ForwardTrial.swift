import Keyspace
public import Cluster

/// A node forwards numbered requests about one key to two replicas. The engine drops and delays
/// batches, links are cut, replicas refuse and restart.
///
/// A flow must deliver without a gap, a write must run at most once and in its order, its answer
/// must be true, and requests must succeed again when the faults are over.
public struct ForwardTrial {
    public struct Counts: Sendable {
        public var answered = 0
        public var failed = 0
        public var breaks = 0
        public init() {}

        public mutating func add(_ other: Counts) {
            answered += other.answered
            failed += other.failed
            breaks += other.breaks
        }
    }

    private struct Node {
        var links: FlowLinks
        var generations: [Origin: UInt64] = [:]
        /// For each flow that a replica serves, the number of its next request.
        var flows: [UInt64: UInt32] = [:]
    }

    private static let stepMs: Int64 = 10
    private static let silenceMs: Int64 = 300
    private static let stormMs: Int64 = 2000
    /// After the storm: time to settle, time for requests that must succeed, and for their answers.
    private static let calmMs: Int64 = 3000
    private static let endMs: Int64 = 3400

    private let seed: UInt64
    private var random: Random
    private var nowMs: Int64 = 0
    private var nodes: [Origin: Node] = [:]
    private var wire: [(dueMs: Int64, to: Origin, bytes: [UInt8])] = []
    private var cutUntilMs: [Origin: Int64] = [:]
    private var counts = Counts()

    // Node 1 has the clients. Even requests are writes.
    private var queue = ForwardQueue<Int>()
    private var flow: (number: UInt64, replica: Origin, sent: UInt32)?
    private var lastFlow: UInt64 = 0
    private var requestCount = 0
    private var firstCalmRequest = Int.max
    private var ran: Set<Int> = []
    private var notRun: Set<Int> = []
    private var lastReplied = -1

    public static func run(seed: UInt64, flaw: Flaw? = nil) throws(Finding) -> Counts {
        var trial = ForwardTrial(seed: seed)
        trial.queue.flaw = flaw
        for origin in 1...3 { trial.start(Origin(origin)) }
        while trial.nowMs < endMs { try trial.step() }
        try trial.expect(trial.queue.isEmpty, "a request was never answered")
        try trial.expect(trial.ran.isDisjoint(with: trial.notRun), "a refused write ran")
        return trial.counts
    }

    private init(seed: UInt64) {
        self.seed = seed
        random = Random(seed: seed)
    }

    private var isStormy: Bool { nowMs < Self.stormMs }

    private func expect(_ isTrue: Bool, _ what: String) throws(Finding) {
        if !isTrue { throw Finding(seed: seed, what: "pass: " + what) }
    }

    private mutating func start(_ origin: Origin) {
        let first = UInt64(nowMs + 1) << 20
        nodes[origin] = Node(
            links: FlowLinks(origin, silenceMs: Self.silenceMs, firstNumber: first))
    }

    private mutating func step() throws(Finding) {
        nowMs += Self.stepMs
        if isStormy, random.once(in: 60) { start(Origin(2 + random.below(2))) }
        if isStormy, random.once(in: 60) {
            cutUntilMs[Origin(1 + random.below(3))] = nowMs + Int64(random.below(400))
        }
        if nowMs == Self.calmMs { firstCalmRequest = requestCount }
        for _ in 0..<random.below(3) where nowMs < Self.calmMs + 100 {
            queue.add(requestCount, isWrite: requestCount % 2 == 0, at: UInt64(nowMs))
            requestCount += 1
        }
        sendRequests()
        let due = wire.filter { $0.dueMs <= nowMs }
        wire.removeAll { [nowMs] in $0.dueMs <= nowMs }
        for (_, origin, bytes) in due {
            guard let batch = FlowBatch(packed: bytes) else {
                return try expect(false, "a batch is unreadable")
            }
            try execute(nodes[origin]!.links.receive(batch, at: nowMs), on: origin)
        }
        for origin in Origin(1)...3 {
            try execute(nodes[origin]!.links.tick(at: nowMs) { _ in true }, on: origin)
        }
    }

    private mutating func send(
        _ kind: FlowPacket.Kind, _ flow: UInt64, _ value: UInt32 = 0, request: Int = 0,
        from origin: Origin, to peer: Origin
    ) {
        var packer = Packer()
        packer.put(Int64(request))
        let packet = FlowPacket(
            kind, flow: flow, isFromOpener: origin == 1, shard: 0, value: value, bytes: packer.bytes
        )
        let generation = nodes[origin]!.generations[peer] ?? 0
        nodes[origin]!.links.send([packet], to: peer, generation: generation, at: nowMs)
    }

    private mutating func sendRequests() {
        guard !queue.isEmpty else { return }
        if flow == nil {
            lastFlow += 1
            flow = (lastFlow, Origin(2 + queue.attempts % 2), 0)
            send(.open, lastFlow, from: 1, to: flow!.replica)
        }
        for request in queue.takeRequestsToSend() {
            send(.message, flow!.number, flow!.sent, request: request, from: 1, to: flow!.replica)
            flow!.sent += 1
        }
    }

    private mutating func execute(_ outputs: [FlowLinks.Output], on origin: Origin) throws(Finding)
    {
        for output in outputs {
            switch output {
            case .send(let batch, let peer):
                let isCut = max(cutUntilMs[origin] ?? 0, cutUntilMs[peer] ?? 0) > nowMs
                if isCut || (isStormy && random.once(in: 40)) { continue }
                let delayMs = isStormy && random.once(in: 40) ? Int64(random.below(500)) : 0
                wire.append((nowMs + delayMs, peer, batch.packed))
            case .broke(let peer, let generation):
                counts.breaks += 1
                nodes[origin]!.generations[peer] = generation
                nodes[origin]!.flows = [:]
                if origin == 1, flow?.replica == peer { try endFlow(isRefused: false) }
            case .deliver(let packets, _):
                for packet in packets {
                    if origin == 1 {
                        try receiveReply(packet)
                    } else {
                        try serve(packet, on: origin)
                    }
                }
            }
        }
    }

    private mutating func serve(_ packet: FlowPacket, on replica: Origin) throws(Finding) {
        if packet.kind == .open { nodes[replica]!.flows[packet.flow] = 0 }
        guard packet.kind == .message, let next = nodes[replica]!.flows[packet.flow] else { return }
        try expect(packet.value == next, "a flow has a gap")
        if isStormy, random.once(in: 30) {
            nodes[replica]!.flows[packet.flow] = nil
            return send(.refuse, packet.flow, from: replica, to: 1)
        }
        nodes[replica]!.flows[packet.flow] = next + 1
        var from = Unpacker(packet.bytes)
        let request = Int(from.read(Int64.self))
        try expect(request % 2 == 1 || ran.insert(request).inserted, "a write ran twice")
        send(.message, packet.flow, next, request: request, from: replica, to: 1)
    }

    private mutating func receiveReply(_ packet: FlowPacket) throws(Finding) {
        guard packet.flow == flow?.number else { return }
        guard packet.kind == .message else { return try endFlow(isRefused: true) }
        var from = Unpacker(packet.bytes)
        let request = Int(from.read(Int64.self))
        try expect(
            queue.completeRequest(number: packet.value) == request,
            "an answer went to another request")
        try expect(request > lastReplied, "a request overtook an earlier one")
        lastReplied = request
        counts.answered += 1
    }

    private mutating func endFlow(isRefused: Bool) throws(Finding) {
        flow = nil
        for (request, failure) in queue.flowDidEnd(isRefused: isRefused, at: UInt64(nowMs)) {
            try expect(request < firstCalmRequest, "a request failed without a fault")
            if failure == .noReplica { notRun.insert(request) }
            counts.failed += 1
        }
    }
}
