import Journal
import Keyspace

/// Simulates a node's journal with events chosen by a seed: writes, transactions, syncs, rotations,
/// snapshots, full and failing disks, kills and power cuts at any call, and recoveries that are
/// themselves cut short, with another number of shards each time.
///
/// After each recovery every record is compared with what the run before had written up to the
/// positions that the logs reach, and those positions are compared with the durable ones. The first
/// difference ends the trial.
public struct JournalTrial {
    /// Event counts, added up over trials.
    public struct Counts: Sendable {
        public var changes = 0
        public var transactions = 0
        public var transactionsDropped = 0
        public var splices = 0
        public var powerCuts = 0
        public var kills = 0
        public var drains = 0
        public var cutsInRecovery = 0
        public var cutsInSnapshot = 0
        public var cutsInRotation = 0
        public var snapshots = 0
        public var tornTails = 0
        public var shortages = 0
        public var failures = 0
        public var bent = 0
        public var refused = 0

        public init() {}

        public mutating func add(_ other: Counts) {
            changes += other.changes
            transactions += other.transactions
            transactionsDropped += other.transactionsDropped
            splices += other.splices
            powerCuts += other.powerCuts
            kills += other.kills
            drains += other.drains
            cutsInRecovery += other.cutsInRecovery
            cutsInSnapshot += other.cutsInSnapshot
            cutsInRotation += other.cutsInRotation
            snapshots += other.snapshots
            tornTails += other.tornTails
            shortages += other.shortages
            failures += other.failures
            bent += other.bent
            refused += other.refused
        }
    }

    /// The run has ended: the power failed, the process was killed, or a disk call failed
    /// permanently.
    struct RunEnded: Error {}

    let seed: UInt64
    var random: Random
    let disk: SimulatedDisk
    var counts = Counts()
    let outage = Outage()
    /// The maximum number of runs.
    let runsMax: Int

    /// Decides when the power fails. Shared with the disk's `fault` closure.
    final class Outage {
        /// Calls that still succeed; -1 is unlimited.
        var callsLeft = -1
        var isOver = false
        /// Calls of one kind that fail once with a real errno.
        var refusing: DiskFailure.Call?
        var errno: Int32 = 0
    }

    static let sizes = JournalWriter.Sizes(firstBytes: 4096, bytesMax: 8192, growthBytes: 4096)

    /// Runs the trial for one seed. Throws the first failure that it finds.
    public static func run(seed: UInt64) throws(Finding) -> Counts {
        var trial = JournalTrial(seed: seed)
        try trial.run()
        return trial.counts
    }

    private init(seed: UInt64) {
        self.seed = seed
        var random = Random(seed: seed)
        disk = SimulatedDisk(seed: random.next())
        runsMax = 2 + random.below(4)
        self.random = random
        let outage = outage
        disk.fault = { call, _ in
            if outage.isOver { return 5 }
            if outage.callsLeft == 0 {
                outage.isOver = true
                return 5
            }
            if outage.callsLeft > 0 { outage.callsLeft -= 1 }
            if outage.refusing == call {
                outage.refusing = nil
                return outage.errno
            }
            return 0
        }
    }

    func finding(_ what: String) -> Finding { Finding(seed: seed, what: what) }

    private mutating func run() throws(Finding) {
        var stamp: UInt64 = 1_000_000
        var past: PreviousRun?
        for number in 0..<runsMax {
            let shards = 1 + random.below(4)
            let (state, next) = try restart(shards: shards, past: &past)
            guard var run = next else { continue }
            run.stamp = stamp
            run.model.base = state
            outage.callsLeft = random.once(in: 6) ? -1 : random.below(400)
            let ended = try run.runWithFaults(&self)
            stamp = run.stamp
            past = PreviousRun(
                run.model, written: run.written, synced: run.synced, appended: run.appended)
            counts.changes += run.appended.reduce(0) { $0 + Int($1) }
            try end(run, ended, &past, isLast: number == runsMax - 1)
        }
        outage.callsLeft = -1
        let (_, last) = try restart(shards: 1 + random.below(4), past: &past)
        if last == nil { throw finding("the last recovery did not come about") }
    }

    /// The facts about the previous run that the next recovery is checked against.
    struct PreviousRun {
        var model: JournalModel.Run
        /// For each shard, the position that its journal must reach at least.
        var floor: [CommitPosition]
        let synced: [CommitPosition]
        let appended: [CommitPosition]
        /// The positions that the logs really reach, once a recovery has fixed them.
        var decided: [CommitPosition]?

        init(
            _ model: JournalModel.Run, written: [CommitPosition], synced: [CommitPosition],
            appended: [CommitPosition]
        ) {
            self.model = model
            floor = written
            self.synced = synced
            self.appended = appended
        }
    }

    /// Ends a run: open files are closed, and unsynced data may be lost.
    private mutating func end(
        _ run: JournalRun, _ ended: JournalRun.End, _ past: inout PreviousRun?, isLast: Bool
    ) throws(Finding) {
        if run.isInSnapshot { counts.cutsInSnapshot += 1 }
        if run.isRotating { counts.cutsInRotation += 1 }
        if ended == .drained {
            counts.drains += 1
            outage.isOver = false
            outage.callsLeft = -1
            disk.kill()
            past?.floor = run.appended
            try checkCorruption(run, closed: run.isClosed)
            return
        }
        crash(&past)
    }

    /// Simulates a killed process or a power cut.
    private mutating func crash(_ past: inout PreviousRun?) {
        outage.isOver = false
        outage.callsLeft = -1
        outage.refusing = nil
        disk.capacity = .max
        if random.once(in: 3) {
            counts.kills += 1
            disk.kill()
        } else {
            counts.powerCuts += 1
            disk.cutPower()
            if let known = past, known.decided == nil { past?.floor = known.synced }
        }
    }

    // MARK: Recovery

    /// Recovers, retrying after each interruption, and begins the next run. The run is nil if it
    /// was interrupted after its manifest took effect.
    private mutating func restart(
        shards: Int, past: inout PreviousRun?
    ) throws(Finding) -> ([Int: JournalModel.Item], JournalRun?) {
        while true {
            outage.callsLeft = random.once(in: 3) ? random.below(60) : -1
            do {
                let state = try recover(shards: shards, past: &past)
                let run = try begin(shards: shards, past: &past)
                outage.callsLeft = -1
                return (state, run)
            } catch let finding as Finding {
                throw finding
            } catch {
                guard outage.isOver else { throw finding("recovery failed: \(error)") }
                counts.cutsInRecovery += 1
                crash(&past)
            }
        }
    }

    private var recovered: (Recovery, [[JournalSource.Verdict]])?

    private mutating func recover(
        shards: Int, past: inout PreviousRun?
    ) throws -> [Int: JournalModel.Item] {
        let recovery = try Recovery.open(disk)
        let verdicts = try recovery.scanAndValidateJournals(disk)
        for verdict in verdicts.joined() { counts.tornTails += verdict.tornTails.count }
        let state = try Self.read(recovery, verdicts, disk, shards: shards, seed)
        if let known = past {
            try checkRecovery(known, recovery, verdicts, state)
        } else if !state.isEmpty {
            throw finding("records before there were any")
        }
        try recovery.syncAndRemoveLeftovers(disk, verdicts: verdicts)
        if let known = past {
            let last = reachedPositions(known, recovery, verdicts)
            past?.decided = last
        }
        recovered = (recovery, verdicts)
        return state
    }

    /// Builds the state from all records that a recovery reads.
    static func read(
        _ recovery: Recovery, _ verdicts: [[JournalSource.Verdict]], _ disk: SimulatedDisk,
        shards: Int, _ seed: UInt64
    ) throws -> [Int: JournalModel.Item] {
        var state: [Int: JournalModel.Item] = [:]
        let undone = recovery.incompleteTransactions(verdicts)
        for shard in 0..<shards {
            let reader = try JournalModel.Reader()
            var isElsewhere = false
            try recovery.readRecords(
                disk, for: shard, of: shards, verdicts: verdicts, incomplete: undone,
                skipped: { unsafe reader.keepUncommitted($0) }
            ) { record in
                let home = Slot.shard(ofGroup: Slot.group(of: record.slot), shards: shards)
                if home != shard { isElsewhere = true }
                unsafe reader.apply(record)
            }
            let items = reader.items()
            if let wrong = reader.failure { throw Finding(seed: seed, what: wrong) }
            if isElsewhere {
                throw Finding(seed: seed, what: "a record came to another shard than its slot's")
            }
            state.merge(items) { one, _ in one }
        }
        return state
    }

    /// The positions that the previous run's logs reach, according to a recovery.
    private func reachedPositions(
        _ past: PreviousRun, _ recovery: Recovery, _ verdicts: [[JournalSource.Verdict]]
    ) -> [CommitPosition] {
        for (logs, each) in zip(recovery.epochs, verdicts)
        where logs[0].epoch.number == past.model.number {
            return each.map(\.last)
        }
        // A run that left nothing beyond the snapshot is not remembered.
        if let snapshot = recovery.snapshot, snapshot.header.epoch.number == past.model.number {
            return snapshot.header.starts
        }
        return past.model.changes.map { _ in 0 }
    }

    private mutating func checkRecovery(
        _ past: PreviousRun, _ recovery: Recovery, _ verdicts: [[JournalSource.Verdict]],
        _ state: [Int: JournalModel.Item]
    ) throws(Finding) {
        let last = reachedPositions(past, recovery, verdicts)
        for shard in last.indices {
            guard last[shard] >= past.floor[shard] else {
                throw finding(
                    "shard \(shard) came back to \(last[shard]), and \(past.floor[shard]) was safe")
            }
            guard last[shard] <= past.appended[shard] else {
                throw finding("shard \(shard) came back with more than was written")
            }
            if let decided = past.decided, decided[shard] != last[shard] {
                throw finding(
                    "shard \(shard) came back to \(last[shard]), then to \(decided[shard])")
            }
        }
        for transaction in past.model.transactions {
            let isSeen = transaction.lasts.contains { last[$0.key] >= $0.value }
            if isSeen, !transaction.isWhole(last) { counts.transactionsDropped += 1 }
        }
        let expected = JournalModel.state(after: past.model, reaching: last)
        if let difference = Self.difference(state, expected) {
            throw finding("after a recovery to \(last): \(difference)")
        }
    }

    static func difference(
        _ found: [Int: JournalModel.Item], _ expected: [Int: JournalModel.Item]
    ) -> String? {
        for key in Set(found.keys).union(expected.keys).sorted() where found[key] != expected[key] {
            let one = found[key].map { "\($0)" } ?? "nothing"
            let other = expected[key].map { "\($0)" } ?? "nothing"
            return "key \(key) is \(one), and should be \(other)"
        }
        return nil
    }

    /// Begins the next run on what was recovered.
    private mutating func begin(shards: Int, past: inout PreviousRun?) throws -> JournalRun {
        guard let (recovery, verdicts) = recovered else { throw RunEnded() }
        let epoch = Epoch(
            node: NodeID(high: 1, low: 2), number: recovery.nextEpoch, salt: random.next(),
            shards: shards)
        try disk.makeDirectory(FileNames.journals)
        var shardLogs: [JournalRun.ShardLog] = []
        for shard in 0..<shards {
            let request = JournalWriter.firstSegmentRequest(epoch, shard: shard, sizes: Self.sizes)
            shardLogs.append(
                JournalRun.ShardLog(
                    JournalWriter(try request.createSegment(on: disk), sizes: Self.sizes)))
        }
        let manifest = recovery.makeManifest(verdicts, beginning: epoch)
        // From here on the new manifest may be in effect, so the next recovery may see the new run.
        let before = past
        var next = JournalRun(
            disk, epoch, manifest, shardLogs, snapshots: recovery.snapshot?.header.number ?? 0)
        do { try manifest.write(to: disk) } catch {
            past = before
            throw error
        }
        recovery.trimJournals(disk, verdicts: verdicts, manifest: manifest)
        next.model.number = epoch.number
        return next
    }

    // MARK: Damage

    /// Corrupts a copy of a drained run's files, and checks that the damage is detected or
    /// harmless.
    private mutating func checkCorruption(_ run: JournalRun, closed: Bool) throws(Finding) {
        let expected = JournalModel.state(after: run.model, reaching: run.appended)
        for _ in 0..<3 {
            let copy = disk.copy()
            let paths = copy.paths.filter { !copy.contents(of: $0).isEmpty }
            let path = paths[random.below(paths.count)]
            let bytes = copy.contents(of: path)
            let how: String
            switch random.below(4) {
            case 0:
                copy.erase(path)
                how = "without \(path)"
            case 1:
                let from = random.below(bytes.count) / 512 * 512
                // A log's last frame holds its watermark. Losing it in one sector with the
                // preceding frames looks like a power cut, unless the run was closed.
                let end = (bytes.lastIndex { $0 != 0 } ?? 0) + 1
                if !closed, from + 512 > end - 24 { continue }
                var zeroed = bytes
                for offset in from..<min(from + 512, bytes.count) { zeroed[offset] = 0 }
                copy.putFile(path, zeroed)
                how = "with a sector of \(path) zeroed at \(from)"
            case 3:
                // A segment that grew may lose the added part unnoticed, unless the run was closed.
                let limit = closed ? bytes.count : min(bytes.count, Self.sizes.firstBytes)
                copy.putFile(path, Array(bytes[..<random.below(limit)]))
                how = "with \(path) cut short"
            default:
                let bit = random.below(bytes.count * 8)
                copy.flip(path, bit: bit)
                how = "with bit \(bit) of \(path) turned"
            }
            counts.bent += 1
            do {
                let recovery = try Recovery.open(copy)
                let verdicts = try recovery.scanAndValidateJournals(copy)
                let state = try Self.read(recovery, verdicts, copy, shards: 2, seed)
                if let difference = Self.difference(state, expected) {
                    throw finding("\(how) it started: \(difference)")
                }
            } catch let failure as JournalFailure {
                if case .disk(let failure) = failure { throw finding("\(how): \(failure)") }
                counts.refused += 1
            } catch {
                throw (error as? Finding) ?? finding("\(error)")
            }
        }
    }
}
