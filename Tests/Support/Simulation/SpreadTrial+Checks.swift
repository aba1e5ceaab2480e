import Cluster
import Keyspace

/// What must hold in a `SpreadTrial`: always, and once the faults have ended.
extension SpreadTrial {
    var newestHorizon: Stamp { nodes.reduce(Stamp(rawValue: 0)) { max($0, $1.replica.horizon) } }

    // MARK: Always

    mutating func check(_ next: Placement) {
        for (number, group) in next.groups.enumerated() {
            let sources = group.sources
            for node in nodes where sources.contains(node.origin) {
                let disk = node.records.written.found
                if disk.isNew || disk.inventory?.whole.has(number) == false {
                    found = "a holder does not have its group on the disk"
                }
            }
            guard let old = map?.groups[number] else { continue }
            let before = old.roles.keys.filter { origin in nodes.contains { $0.origin == origin } }
            if sources.count < min(next.replicas, old.sources.count(where: before.contains)) {
                found = "a map lowers the number of a group's holders"
            }
            if Set(before).symmetricDifference(group.roles.keys).count > 1, !sources.isEmpty {
                found = "a map changes two members of a group"
            }
        }
    }

    /// A node that serves a key has every write that the horizon has passed, and every write that
    /// a token or a receipt would say it has.
    mutating func checkRecords() {
        let horizon = newestHorizon
        var newest = [Int?](repeating: nil, count: SpreadKeys.count)
        var deleted = [Stamp](repeating: Stamp(rawValue: 0), count: SpreadKeys.count)
        for (index, write) in writes.enumerated() {
            let stamp = write.version.stamp
            if write.version.isTombstone { deleted[write.key] = max(deleted[write.key], stamp) }
            guard write.mustSurvive else { continue }
            if newest[write.key].map({ writes[$0].version.stamp < stamp }) ?? true {
                newest[write.key] = index
            }
        }
        for case let index? in newest {
            let write = writes[index]
            let stamp = write.version.stamp
            for node in nodes {
                // A relay may bring an old tombstone after a newer one was dropped.
                let existing = node.records.versions[write.key].flatMap {
                    $0.isTombstone && $0.stamp <= node.replica.horizon ? nil : $0.stamp
                }
                guard existing ?? deleted[write.key] < stamp, node.hasWhole(write.key) else {
                    continue
                }
                let what = write.version.isTombstone ? "a delete" : "a write"
                if stamp <= horizon {
                    found = "the horizon has passed \(what) that node \(node.origin) lacks"
                } else if claims(node, write) {
                    found = "node \(node.origin) lacks \(what) that its cursor has passed"
                }
                if found != nil { return trace?("key \(write.key) at \(describe(stamp))") ?? () }
            }
        }
    }

    private func claims(_ node: SpreadNode, _ write: Write) -> Bool {
        guard write.mark.epoch > 0 else { return node.records.next.sequence >= write.mark.position }
        // A restart, a splice and a table's new rule each bring a write later than its mark.
        guard write.node.replica.epoch == write.mark.epoch, !write.isSplice,
            write.key != SpreadKeys.changing, node.replica.isReadingChain(of: write.node.origin)
        else { return false }
        let group = SpreadKeys.group(of: write.key, under: node.replica.map)
        return node.replica.hasWrites(upTo: write.version.stamp, before: write.mark)
            || node.replica.marks(of: group)[write.node.origin] ?? Mark(0, 0) >= write.mark
    }

    mutating func checkNeeded(_ batch: Batch, by node: SpreadNode) {
        for entry in batch.entries where !node.serves(Int(entry.key[0])) {
            found = "node \(node.origin) was sent a change of a group that it does not keep"
        }
    }

    // MARK: After the faults

    mutating func healAndVerify() throws(Finding) {
        (lossRate, slowness) = (0, 1)
        reviveAll()
        planner.weights = planner.weights.mapValues { _ in Int(Placement.defaultWeight) }
        let newest = writes.reduce(Stamp(rawValue: 0)) { max($0, $1.version.stamp) }
        try runUntilStable("the groups never came to rest") { trial in
            trial.isStable && trial.nodes.allSatisfy { $0.replica.horizon > newest }
                && trial.flights.isEmpty && trial.strayRecord == nil
        }
        compareReplicas()
        isCalm = true
        try runRound(writes: 6)
        isCalm = false
    }

    /// A node dies while it sends. The others must make its copies again without it, and must get
    /// its last writes when it is back.
    mutating func healWithoutOne() throws(Finding) {
        let dead = nodes[random.below(nodes.count)]
        for _ in 0..<4 { write(dead) }
        turn(dead)
        flights.removeAll {
            switch $0.event {
            case .live, .append: random.once(in: 2)
            default: false
            }
        }
        deliverAll()
        if random.once(in: 2) { crash(dead) } else { dead.isCut = true }
        dead.isLost = true
        try runUntilStable("the copies of a dead node were never made again") { $0.isStable }
        try healAndVerify()
    }

    /// One link fails for long. The map must come to rest under one planner.
    mutating func planWithoutOneLink() throws(Finding) {
        guard nodes.count > 2 else { return }
        cutLink(nodes[0], nodes[1 + random.below(nodes.count - 1)])
        for _ in 0..<3 { try runRound(writes: 2) }
        try runUntilStable("the map keeps changing while one link is cut") {
            $0.isStable && $0.nodes.count(where: $0.isElected) == 1
        }
        try healAndVerify()
    }

    /// Runs rounds until the planner has been silent for some, and the condition holds.
    private mutating func runUntilStable(_ failure: String, until isDone: (Self) -> Bool)
        throws(Finding)
    {
        for _ in 0..<300 {
            let number = map?.number
            try runRound()
            if map?.number == number, isDone(self) { return }
        }
        trace?("\(map.map(describe) ?? "no map"), stray: \(strayRecord ?? "none")")
        for node in nodes {
            trace?(
                "\(node.origin): horizon \(describe(node.replica.horizon)) \(node.replica.report as Any)"
            )
        }
        throw Finding(seed: seed, what: "spread: \(failure)")
    }

    /// Every living node has the last map. In it each group has its living replicas, and the nodes'
    /// loads differ by one at most, unless zones forbid that.
    private var isStable: Bool {
        let living = nodes.filter(\.isReachable)
        guard let map else {
            return nodes.count <= planner.replicas && !living.contains(where: \.replica.isNew)
        }
        guard map.moving == 0, living.allSatisfy({ reports[$0.origin]?.number == map.number })
        else {
            return false
        }
        let zoneCount = Set(living.map { Int($0.origin) % zones }).count
        for group in map.groups {
            let replicas = living.filter { group.roles[$0.origin] != nil }
            guard group.roles.count == min(planner.replicas, nodes.count),
                replicas.count == min(planner.replicas, living.count),
                replicas.contains(where: { $0.origin == group.primary }),
                Set(replicas.map { Int($0.origin) % zones }).count == min(replicas.count, zoneCount)
            else { return false }
        }
        let loads = living.map { map.groups(servedBy: $0.origin).count }
        return zones > 1 || loads.max()! - loads.min()! <= 1
    }

    private var strayRecord: String? {
        for node in nodes {
            for key in 0..<SpreadKeys.count
            where node.records.versions[key] != nil && !node.serves(key) {
                return "key \(key) on node \(node.origin)"
            }
        }
        return nil
    }

    /// `checkRecords` has seen that no write is lost. Here the replicas must be equal.
    private mutating func compareReplicas() {
        for key in 0..<SpreadKeys.count {
            let living = nodes.filter { $0.serves(key) }.map { node in
                node.records.versions[key].flatMap { $0.isTombstone ? nil : $0 }
            }
            guard living.contains(where: { $0 != living[0] }) else { continue }
            trace?(
                "key \(key): \(nodes.map { ($0.origin, $0.records.entry(of: key).map(describe)) })")
            found = "the holders of a key have different records"
        }
    }
}
