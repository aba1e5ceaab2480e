import Journal
import Keyspace

/// One run of a simulated node: its shards' logs, the changes appended to them, and occasional
/// snapshots. It uses the journal as a node does, in an order chosen by a seed.
struct JournalRun {
    enum End { case cut, failed, drained }

    final class ShardLog {
        var log: JournalWriter
        var sync: JournalWriter.Sync?

        init(_ log: consuming JournalWriter) { self.log = log }
    }

    /// A snapshot under way.
    private struct Snapshot {
        var file: SnapshotFile
        var firstSegments: [UInt32]
        var rows: [SnapshotRows]
        /// By shard: the next key to be visited.
        var next: [Int]
        var ends: [CommitPosition]?
    }

    private let disk: SimulatedDisk
    private let epoch: Epoch
    private let logs: [ShardLog]
    private var manifest: Manifest
    private var snapshots: UInt64
    private var snapshot: Snapshot?
    private var state: [Int: JournalModel.Item] = [:]
    /// Keys of the transaction that is under way.
    private var held: Set<Int> = []
    private(set) var isRotating = false
    private(set) var isClosed = false
    var model: JournalModel.Run
    var stamp: UInt64 = 0

    var isInSnapshot: Bool { snapshot != nil }
    var written: [CommitPosition] { logs.map { $0.log.written } }
    var synced: [CommitPosition] { logs.map { $0.log.synced } }
    var appended: [CommitPosition] { logs.map { $0.log.appended } }

    init(
        _ disk: SimulatedDisk, _ epoch: Epoch, _ manifest: Manifest, _ logs: [ShardLog],
        snapshots: UInt64
    ) {
        self.disk = disk
        self.epoch = epoch
        self.manifest = manifest
        self.logs = logs
        self.snapshots = snapshots
        model = JournalModel.Run(
            number: epoch.number, base: [:], changes: logs.map { _ in [] })
    }

    private func owningShard(_ key: Int) -> Int {
        Slot.shard(ofGroup: Slot.group(of: JournalModel.slots[key]), shards: logs.count)
    }

    // MARK: Fault injection

    mutating func runWithFaults(_ trial: inout JournalTrial) throws(Finding) -> End {
        state = model.base
        let steps = 20 + trial.random.below(300)
        do {
            for _ in 0..<steps { try step(&trial) }
            try drain(&trial)
            return .drained
        } catch let finding as Finding {
            throw finding
        } catch {
            return trial.outage.isOver ? .cut : .failed
        }
    }

    private mutating func step(_ trial: inout JournalTrial) throws {
        let shard = trial.random.below(logs.count)
        switch trial.random.below(40) {
        case 0...19: change(trial.random.below(JournalModel.keysMax), &trial)
        case 20...21: try transaction(&trial)
        case 22...29: try flush(shard, &trial)
        case 30...32: try beginSync(shard, &trial)
        case 33...34: try endSync(shard)
        case 35...37: try snapshotStep(&trial)
        case 38:
            if logs[shard].log.wantsWatermark {
                logs[shard].log.appendWatermark()
                try flush(shard, &trial)
            }
        default: injectDiskFault(&trial)
        }
    }

    /// Makes the disk run out of space, or fail one call.
    private mutating func injectDiskFault(_ trial: inout JournalTrial) {
        let outage = trial.outage
        switch trial.random.below(12) {
        case 0...2:
            disk.capacity = disk.bytesUsed + trial.random.below(4096)
            trial.counts.shortages += 1
        case 3:
            outage.refusing = .sync
            outage.errno = 5
        case 4:
            outage.refusing = .write
            outage.errno = trial.random.once(in: 2) ? 28 : 5
        case 5:
            outage.refusing = .create
            outage.errno = 30
        default: disk.capacity = .max
        }
    }

    // MARK: Writing

    private mutating func change(_ key: Int, _ trial: inout JournalTrial, transaction: Int = -1) {
        if transaction < 0, held.contains(key) { return }
        let shard = owningShard(key)
        let log = logs[shard]
        let (kind, item, change, splice) = randomChange(key, transaction, &trial.random)
        let bytes = JournalModel.withRecord(key, kind, item, splice, transaction: transaction) {
            unsafe $0.encodedBytes
        }
        guard reserveSpace(shard, bytes, &trial) else { return }
        let position = JournalModel.withRecord(
            key, kind, item, splice, transaction: transaction
        ) { unsafe log.log.append($0) }
        model.changes[shard].append(change)
        if transaction >= 0 { model.transactions[transaction].lasts[shard] = position }
        if splice != nil { trial.counts.splices += 1 }
        unsafe JournalModel.apply(change, to: &state)
        if position != CommitPosition(model.changes[shard].count) {
            fatalError("a change got another position than its own")
        }
    }

    private mutating func randomChange(
        _ key: Int, _ transaction: Int, _ random: inout Random
    ) -> (JournalRecord.Kind, JournalModel.Item, JournalModel.Change, JournalModel.Splice?) {
        let existing = state[key]
        if let existing, !existing.isTombstone, transaction < 0, random.once(in: 12) {
            return (
                .evicted, existing,
                JournalModel.Change(key: key, kind: .evict(upTo: existing.stamp)), nil
            )
        }
        // The lowest byte is the origin, which stays.
        stamp += (1 + UInt64(random.below(3))) << 8
        if let existing, !existing.isTombstone, let list = existing.list, random.below(6) > 0 {
            return splice(key, existing, list, transaction, &random)
        }
        let seed = random.next()
        let isDelete = existing.map { !$0.isTombstone } ?? false && random.once(in: 8)
        var item = JournalModel.Item(
            stamp: stamp, version: (existing?.version ?? 0) + 1, value: seed, isTombstone: isDelete,
            expiresAt: !isDelete && random.once(in: 4) ? Int64(seed >> 20) : 0, owner: seed)
        if isDelete {
            item.value = 0
            item.owner = 0
        } else if key % 2 == 0 || JournalModel.isBytes(key) {
            item.list = JournalModel.inOrder(
                key, (0..<1 + random.below(8)).map { _ in random.next() })
        }
        return (
            isDelete ? .deleted : .updated, item,
            JournalModel.Change(key: key, kind: .put(item), transaction: transaction), nil
        )
    }

    /// Makes a change that adds or removes a few elements of a list, mostly at its ends.
    private func splice(
        _ key: Int, _ existing: JournalModel.Item, _ list: [UInt64], _ transaction: Int,
        _ random: inout Random
    ) -> (JournalRecord.Kind, JournalModel.Item, JournalModel.Change, JournalModel.Splice?) {
        let range =
            switch random.below(5) {
            case 0: 0..<0
            case 1: list.count..<list.count
            case 2: 0..<min(list.count - 1, random.below(3))
            case 3: max(1, list.count - random.below(3))..<list.count
            default: random.below(list.count)..<list.count
            }
        let inserted = (0..<(range.isEmpty ? 1 : 0) + random.below(3)).map { _ in random.next() }
        var item = existing
        item.stamp = stamp
        item.version += 1
        if JournalModel.isSet(key) {
            item.list?.removeSubrange(range)
            item.list = item.list.map { JournalModel.inOrder(key, $0 + inserted) }
        } else {
            item.list?.replaceSubrange(range, with: inserted)
        }
        let splice = JournalModel.Splice(
            base: existing.stamp, range: range, before: list, inserted: inserted)
        if item.list?.isEmpty ?? true {
            item.list = nil
            item.isTombstone = true
            item.value = 0
            item.owner = 0
            item.expiresAt = 0
        }
        return (
            item.isTombstone ? .deleted : .spliced, item,
            JournalModel.Change(key: key, kind: .put(item), transaction: transaction),
            item.isTombstone ? nil : splice
        )
    }

    /// Reserves journal space, as a node does before a write.
    private func reserveSpace(_ shard: Int, _ bytes: Int, _ trial: inout JournalTrial) -> Bool {
        let shardLog = logs[shard]
        switch shardLog.log.checkSpace(for: bytes) {
        case .ready: return true
        case .refused: return false
        case .afterGrowing(let growth):
            do {
                try disk.allocate(growth.file, bytes: growth.bytes)
                shardLog.log.didGrow(growth)
                return true
            } catch {
                shardLog.log.didFail(error, during: .growth)
                return false
            }
        }
    }

    /// Simulates a transaction on one shard or several, with other actions between its writes.
    private mutating func transaction(_ trial: inout JournalTrial) throws {
        let keys = (0..<2 + trial.random.below(6)).map { _ in
            trial.random.below(JournalModel.keysMax)
        }
        let number = model.transactions.count
        model.transactions.append(JournalModel.Transaction())
        trial.counts.transactions += 1
        held = Set(keys)
        for key in keys {
            change(key, &trial, transaction: number)
            for _ in 0..<trial.random.below(4) {
                switch trial.random.below(4) {
                case 0: change(trial.random.below(JournalModel.keysMax), &trial)
                case 1: try flush(trial.random.below(logs.count), &trial)
                case 2: try beginSync(trial.random.below(logs.count), &trial)
                // A snapshot may begin and make progress now, but it must not end.
                default: if mayWalk { try snapshotStep(&trial) }
                }
            }
        }
        held = []
        let lasts = model.transactions[number].lasts
        guard !lasts.isEmpty else { return }
        let shard = trial.random.below(logs.count)
        let others = lasts.filter { $0.key != shard }.sorted { $0.key < $1.key }
            .map { TransactionEnd.Participant(shard: $0.key, last: $0.value) }
        let position = logs[shard].log.append(
            TransactionEnd(id: UInt64(number + 1), others: others))
        model.changes[shard].append(JournalModel.Change(key: 0, kind: .end))
        model.transactions[number].end = (shard, position)
    }

    private var mayWalk: Bool {
        guard let snapshot else { return true }
        return snapshot.ends == nil && snapshot.next.contains { $0 < JournalModel.keysMax }
    }

    /// Simulates the end of a shard's turn.
    private mutating func flush(_ shard: Int, _ trial: inout JournalTrial) throws {
        let log = logs[shard]
        if let growth = log.log.wantsGrowth {
            do {
                try disk.allocate(growth.file, bytes: growth.bytes)
                log.log.didGrow(growth)
            } catch {
                log.log.didFail(error, during: .growth)
            }
        }
        while let write = log.log.pendingWrite() {
            do {
                unsafe try disk.write(write.file, at: write.offset, write.bytes)
                log.log.didWrite()
            } catch {
                log.log.didFail(error, during: .write)
                break
            }
        }
        isRotating = true
        if trial.random.below(4) > 0, let request = log.log.requestSpareSegment() {
            let isZeroed = trial.random.below(2) == 0
            do {
                log.log.didCreateSpareSegment(try request.createSegment(on: disk, zeroed: isZeroed))
            } catch {
                log.log.didFail(error, during: .segment)
            }
        }
        while let trim = log.log.takeSegmentToTrim() {
            try? disk.truncate(trim.file, bytes: trim.bytes)
            disk.close(trim.file)
        }
        if trial.outage.isOver { throw JournalTrial.RunEnded() }
        isRotating = false
        if log.log.state == .failed {
            trial.counts.failures += 1
            throw JournalTrial.RunEnded()
        }
    }

    private mutating func beginSync(_ shard: Int, _ trial: inout JournalTrial) throws {
        let log = logs[shard]
        if log.sync != nil { return }
        guard let sync = log.log.beginSync() else { return }
        do {
            for number in 0..<sync.files { try disk.sync(log.log.fileToSync(at: number)) }
        } catch {
            if error.errno == SimulatedDisk.noEntry {
                throw trial.finding("shard \(shard) synced a segment that was removed")
            }
            log.log.didFail(error, during: .sync)
            if !trial.outage.isOver { trial.counts.failures += 1 }
            throw JournalTrial.RunEnded()
        }
        log.sync = sync
        if trial.random.once(in: 2) { try endSync(shard) }
    }

    private mutating func endSync(_ shard: Int) throws {
        guard let sync = logs[shard].sync else { return }
        logs[shard].sync = nil
        logs[shard].log.didSync(sync)
    }

    private mutating func syncAll(_ trial: inout JournalTrial) throws {
        for shard in logs.indices {
            try flush(shard, &trial)
            try endSync(shard)
            while let sync = logs[shard].log.beginSync() {
                for number in 0..<sync.files {
                    try disk.sync(logs[shard].log.fileToSync(at: number))
                }
                logs[shard].log.didSync(sync)
            }
        }
    }

    /// Writes and syncs everything, including the final watermarks.
    private mutating func drain(_ trial: inout JournalTrial) throws {
        disk.capacity = .max
        trial.outage.refusing = nil
        while snapshot != nil { try snapshotStep(&trial) }
        for _ in 0..<3 { try syncAll(&trial) }
        // A log writes no watermark while it considers the disk full, so let all logs recover.
        while logs.contains(where: { $0.log.state != .healthy }) { try syncAll(&trial) }
        for shardLog in logs where shardLog.log.wantsWatermark { shardLog.log.appendWatermark() }
        try syncAll(&trial)
        guard written == appended, synced == appended else {
            throw trial.finding("a drain left something unwritten")
        }
        isClosed = trial.random.once(in: 2)
        guard isClosed else { return }
        try manifest.afterCleanShutdown(endingAt: appended).write(to: disk)
        for shardLog in logs {
            let trim = shardLog.log.lastTrim
            try disk.truncate(trim.file, bytes: trim.bytes)
            if let spare = shardLog.log.takeSpareSegment() {
                disk.close(spare.file)
                try disk.remove(
                    FileNames.segmentPath(
                        epoch: epoch.number, shard: shardLog.log.shard, sequence: spare.sequence))
            }
        }
    }

    // MARK: Snapshots

    private mutating func snapshotStep(_ trial: inout JournalTrial) throws {
        do {
            guard var current = snapshot else { return try beginSnapshot(&trial) }
            if let ends = current.ends { return try publish(current, ends, &trial) }
            if let shard = current.next.firstIndex(where: { $0 < JournalModel.keysMax }) {
                let key = current.next[shard]
                current.next[shard] += 1
                if owningShard(key) == shard, let item = state[key] {
                    let kind: JournalRecord.Kind = item.isTombstone ? .deleted : .updated
                    JournalModel.withRecord(key, kind, item) { unsafe current.rows[shard].add($0) }
                }
                snapshot = current
                // Most steps are quick; some write a block.
                if current.rows[shard].records >= 9 || current.next[shard] == JournalModel.keysMax {
                    try current.file.writeBlock(current.rows[shard])
                }
                if trial.random.below(10) > 0, current.next[shard] < JournalModel.keysMax {
                    try snapshotStep(&trial)
                }
                return
            }
            current.ends = appended
            try current.file.finish(ends: appended)
            snapshot = current
        } catch let failure as DiskFailure {
            if trial.outage.isOver { throw failure }
            // The disk has no space for the snapshot. The previous one stays valid.
            snapshot?.file.abandon()
            snapshot = nil
            trial.counts.shortages += 1
        }
    }

    private mutating func beginSnapshot(_ trial: inout JournalTrial) throws {
        guard trial.random.once(in: 3) else { return }
        // Usually start the snapshot on fresh segments, as a node does.
        if trial.random.below(4) > 0 {
            var isReady = true
            for shardLog in logs where !shardLog.log.tryRotateSegment() { isReady = false }
            if !isReady { return try flush(trial.random.below(logs.count), &trial) }
        }
        let header = SnapshotHeader(epoch: epoch, number: snapshots + 1, starts: appended)
        let first = logs.map { $0.log.openSequence }
        let file = try SnapshotFile(disk, header)
        snapshots += 1
        snapshot = Snapshot(
            file: file, firstSegments: first, rows: logs.indices.map { SnapshotRows(shard: $0) },
            next: logs.map { _ in 0 })
    }

    private mutating func publish(
        _ current: Snapshot, _ ends: [CommitPosition], _ trial: inout JournalTrial
    ) throws {
        let behind = logs.indices.first {
            !logs[$0].log.isReadyForSnapshot(endingAt: ends[$0], from: current.firstSegments[$0])
        }
        if let behind {
            try flush(behind, &trial)
            try endSync(behind)
            return try beginSync(behind, &trial)
        }
        try current.file.publish()
        let next = manifest.afterSnapshot(current.file.header, firstSegments: current.firstSegments)
        try next.write(to: disk)
        manifest = next
        for path in try manifest.obsoleteFiles(on: disk) { try disk.remove(path) }
        snapshot = nil
        trial.counts.snapshots += 1
    }
}
