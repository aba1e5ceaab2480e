import Cluster
import Keyspace

/// The network, the engine and the walks of a `SpreadTrial`.
extension SpreadTrial {
    /// A message or a piece of work that is on its way to one run of a node.
    struct InFlight {
        var node: SpreadNode
        var epoch: UInt32
        var event: Event
    }

    /// A copy as its giver began it.
    final class Copy {
        let number: Int
        let source: SpreadNode
        let epoch: UInt32
        let head: CopyHead
        let committed: GroupCopy

        init(number: Int, from source: SpreadNode, _ head: CopyHead) {
            (self.number, self.source, self.head) = (number, source, head)
            epoch = source.replica.epoch
            let file = source.records.next
            committed = GroupCopy(
                position: LogPosition(sequence: file.sequence, hash: LogPosition.unknownHash),
                entries: [Entry(key: [], value: [], stamp: file.committedStamp)])
        }
    }

    enum Event {
        case live(Batch)
        case append(Batch, expecting: UInt64)
        case appended(Appended)
        case read(Origin, after: UInt64)
        case wasRead(Origin, [(sequence: UInt64, batch: Batch)])
        case requestCopy(number: Int, of: Origin, CopyRequest?)
        case head(Copy)
        case requestPiece(Copy, key: Int)
        case piece(Copy, key: Int, [Entry])
        case walk(after: Stamp, isRelay: Bool, key: Int)
        case sweep(GroupSet, upTo: Stamp, key: Int)
    }

    /// Walks read the keys in two slices.
    private static let sliceKeys = 9

    private func slice(from key: Int) -> Range<Int> {
        key..<min(key + Self.sliceKeys, SpreadKeys.count)
    }

    mutating func send(_ event: Event, to node: SpreadNode) {
        flights.append(InFlight(node: node, epoch: node.replica.epoch, event: event))
    }

    mutating func execute(_ outputs: [Output], of node: SpreadNode) {
        for output in outputs {
            switch output {
            case .publish(let batch):
                for other in nodes where other !== node && !node.isCut {
                    send(.live(batch), to: other)
                }
            case .send(let batch, let origin):
                guard !node.isCut, let other = nodes.first(where: { $0.origin == origin }) else {
                    break
                }
                send(.live(batch), to: other)
            case .append(let batch, let expected):
                if node.isCut || node.suffers(.storesNothing, at: now) { break }
                send(.append(batch, expecting: expected), to: node)
            case .read(let origin, let sequence): send(.read(origin, after: sequence), to: node)
            case .requestCopy(let origin): requestCopy(node, of: origin)
            case .relay(let stamp): send(.walk(after: stamp, isRelay: true, key: 0), to: node)
            }
        }
    }

    mutating func requestCopy(_ node: SpreadNode, of origin: Origin, _ request: CopyRequest? = nil)
    {
        guard node.copying == nil, origin != node.origin else { return }
        copyCount += 1
        node.copying = SpreadNode.Copying(number: copyCount, endMs: now + 1000)
        send(
            .requestCopy(number: copyCount, of: origin, request ?? node.replica.copyRequest),
            to: node)
    }

    /// Delivers what is in flight and what follows from it, but for what is lost or late.
    mutating func deliverAll() {
        var late: [InFlight] = []
        var index = 0
        while index < flights.count {
            let flight = flights[index]
            index += 1
            switch flight.event {
            case .walk, .sweep, .piece:
                if random.once(in: slowness) { deliver(flight) } else { late.append(flight) }
            case .requestPiece:
                if flight.node.isUp, flight.node.replica.isSweeping {
                    late.append(flight)
                } else {
                    deliver(flight)
                }
            default:
                guard !isFaulty else {
                    if random.once(in: 2) { late.append(flight) }
                    if random.once(in: 4) { deliver(flight) }
                    continue
                }
                deliver(flight)
            }
        }
        flights.removeAll(keepingCapacity: true)
        flights += late
    }

    private mutating func deliver(_ flight: InFlight) {
        let node = flight.node
        if case .append(let batch, let expected) = flight.event {
            let result = engine[batch.origin]!.append(batch, expecting: expected)
            trace?("\(now) append \(describe(batch)): \(result)")
            guard !batch.isEnd else { return }
            return flights.append(
                InFlight(node: node, epoch: flight.epoch, event: .appended(result)))
        }
        guard node.isUp else { return }
        if case .live(let batch) = flight.event {
            guard !node.isCut, !node.cutLinks.contains(batch.origin),
                !node.suffers(.hearsNothing, at: now)
            else { return }
            if !batch.entries.isEmpty || batch.filter?.omitted.isEmpty == false {
                trace?("\(now) live to \(node.origin) \(describe(batch))")
            }
            if isCalm { checkNeeded(batch, by: node) }
            return node.replica.receiveLiveBatch(batch, &node.records)
        }
        guard node.replica.epoch == flight.epoch else { return }
        switch flight.event {
        case .live, .append: break
        case .appended(let result):
            execute(node.replica.handleAppendResult(result, at: now, &node.records), of: node)
        case .read(let origin, let sequence):
            guard !node.isCut, !node.suffers(.readsNoChain, at: now) else { return }
            if isCalm { found = "node \(node.origin) read a stored chain in calm" }
            var messages = engine[origin]!.messages.drop { $0.sequence <= sequence }
            // A lagging server may answer the read.
            if isFaulty { messages.removeLast(random.below(messages.count)) }
            guard !messages.isEmpty else { return }
            send(.wasRead(origin, messages.map { ($0.sequence, $0.message) }), to: node)
        case .wasRead(let origin, let messages):
            trace?("\(now) \(node.origin) has read \(messages.map { describe($0.batch) })")
            node.replica.receiveStoredBatches(messages, of: origin, at: now, &node.records)
        case .requestCopy(let number, let origin, let request):
            guard let source = nodes.first(where: { $0.origin == origin }),
                node.receives(from: source),
                let head = source.replica.makeCopyHead(
                    for: request, sequence: source.records.next.sequence)
            else { return }
            send(.head(Copy(number: number, from: source, head)), to: node)
        case .head(let copy): begin(copy, on: node)
        case .requestPiece(let copy, let key): readPiece(of: copy, from: key, for: node)
        case .piece(let copy, let key, let entries):
            receivePiece(entries, of: copy, from: key, on: node)
        case .walk(let stamp, let isRelay, let key): walk(node, after: stamp, isRelay, from: key)
        case .sweep(let groups, let stamp, let key): sweep(node, groups, upTo: stamp, from: key)
        }
    }

    // MARK: Copies

    private mutating func begin(_ copy: Copy, on node: SpreadNode) {
        guard node.copying?.number == copy.number, node.copying?.hasBegun == false else { return }
        let isTaken = node.replica.beginReceivingCopy(copy.head, &node.records)
        trace?("\(now) \(node.origin) \(isTaken ? "begins" : "refuses") \(describe(copy))")
        guard isTaken else { return node.copying = nil }
        node.copying = SpreadNode.Copying(number: copy.number, endMs: now + 8000, hasBegun: true)
        send(.requestPiece(copy, key: 0), to: node)
    }

    private mutating func readPiece(of copy: Copy, from key: Int, for node: SpreadNode) {
        let source = copy.source
        guard node.copying?.number == copy.number, node.receives(from: source),
            source.replica.epoch == copy.epoch, source.replica.canContinueSendingCopy(copy.head)
        else { return }
        node.copying?.endMs = now + 8000
        let entries = slice(from: key).compactMap { key -> Entry? in
            guard let entry = source.records.entry(of: key) else { return nil }
            guard let part = copy.head.part else { return entry }
            let isRequested = SpreadKeys.group(of: key, under: source.replica.map).map(
                part.requested.has)
            return entry.stamp > part.after && isRequested ?? !part.isGain ? entry : nil
        }
        send(.piece(copy, key: key, entries), to: node)
    }

    private mutating func receivePiece(
        _ entries: [Entry], of copy: Copy, from key: Int, on node: SpreadNode
    ) {
        guard node.copying?.number == copy.number else { return }
        trace?("\(now) \(node.origin) copies \(entries.map(describe))")
        guard node.replica.merge(copied: entries, &node.records) else { return node.copying = nil }
        let next = slice(from: key).upperBound
        guard next == SpreadKeys.count else {
            return send(.requestPiece(copy, key: next), to: node)
        }
        node.copying = nil
        node.replica.finishReceivingCopy(&node.records)
        if copy.head.part?.isGain == true { counts.gains += 1 } else { counts.otherCopies += 1 }
        if let committed = node.replica.strongLogPosition(after: copy.committed),
            committed.sequence > node.records.next.sequence
        {
            node.records.next.sequence = committed.sequence
            node.records.next.committedStamp = committed.entries[0].stamp
        }
        trace?("\(now) \(node.origin) has \(Array(node.replica.whole.prefix(SpreadKeys.groups)))")
    }

    // MARK: Walks

    private mutating func walk(
        _ node: SpreadNode, after stamp: Stamp, _ isRelay: Bool, from key: Int
    ) {
        for key in slice(from: key) {
            guard let entry = node.records.entry(of: key), entry.stamp > stamp,
                isRelay || entry.stamp.origin == node.origin
            else { continue }
            node.replica.writeLocalChange(entry, &node.records)
        }
        let next = slice(from: key).upperBound
        if next < SpreadKeys.count {
            send(.walk(after: stamp, isRelay: isRelay, key: next), to: node)
        } else if isRelay {
            node.replica.didWriteRelay(&node.records)
        } else {
            node.replica.didRewriteLocalChanges()
        }
    }

    private mutating func sweep(
        _ node: SpreadNode, _ groups: GroupSet, upTo stamp: Stamp, from key: Int
    ) {
        let map = node.replica.map
        func stampToSweep(_ key: Int) -> Stamp? {
            SpreadKeys.group(of: key, under: map).map(groups.has) == true
                ? node.records.versions[key]?.stamp : nil
        }
        for key in slice(from: key) where stampToSweep(key).map({ $0 <= stamp }) ?? false {
            trace?("\(now) \(node.origin) sweeps \(describe(node.records.entry(of: key)!))")
            node.records.set(key, nil)
        }
        let next = slice(from: key).upperBound
        guard next == SpreadKeys.count else {
            return send(.sweep(groups, upTo: stamp, key: next), to: node)
        }
        node.replica.didSweep(isClean: (0..<next).allSatisfy { stampToSweep($0) == nil })
    }

    // MARK: Tracing

    func describe(_ stamp: Stamp) -> String {
        "\(stamp.milliseconds).\(stamp.counter).\(stamp.origin)"
    }

    func describe(_ entry: Entry) -> String {
        "\(entry.key[0])\(entry.isTombstone ? "-" : entry.isSplice ? "+" : "=")\(describe(entry.stamp))"
    }

    func describe(_ map: Placement) -> String {
        let groups = map.groups.map { group in
            group.roles.sorted { $0.key < $1.key }.map {
                "\(["+", "", "-"][Int($1.rawValue)])\($0)"
            }
            .joined(separator: ",")
        }
        return
            "map \(map.number) of \(map.replicas) copies, \(map.exceptions.count) exceptions: \(groups)"
    }

    private func describe(_ batch: Batch) -> String {
        "\(batch.origin):\(batch.epoch).\(batch.previous)-\(batch.last) \(batch.entries.map(describe))"
            + " claim \(batch.claim.milliseconds)"
    }

    private func describe(_ copy: Copy) -> String {
        let marks = copy.head.cursors.sorted { $0.key < $1.key }.map {
            "\($0):\($1.mark.epoch).\($1.mark.position)"
        }
        let part = copy.head.part.map { "\($0.isGain ? "gain" : "part") \(Array($0.requested))" }
        return
            "a copy (\(part ?? "all")) from \(copy.source.origin) at \(marks), \(copy.committed.sequence), "
            + "horizon \(describe(copy.head.horizon))"
    }
}
