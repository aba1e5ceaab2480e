import Glibc
import Machine
import Storage
import Wire

/// Sends the entries of a plan, a batch at a time.
///
/// A batch has at most one entry of each inbox, and the next follows only when its outcome is known.
/// Otherwise a later entry could pass one that has failed, and the node would never take that one
/// again. It is also the fastest way, because a node appends to different keys in parallel.
final class ImportUpload {
    /// An inbox that has entries left to send.
    private struct Cursor {
        let inbox: ImportPlan.Inbox
        var position: Int
        /// The entry that was sent again, because the node's copy of the inbox may have been behind.
        var repeatedPosition: Int?
        /// Later entries that the inbox has already, with an earlier time. A new line with the same
        /// time has moved them, so the node would take them again, and reset their states.
        var presentPositions: Set<Int> = []
    }

    /// Many times what a node has in flight, and still about a second's work for a cluster.
    private static let batchEntriesMax = 4000
    /// How long the node may be away without any progress. It is enough for a restart or a failover.
    private static let outageMsMax: UInt64 = 30_000
    private static let retryPauseUs: UInt32 = 250_000

    private let plan: ImportPlan
    private let file: ImportFile
    private let node: ImportNode
    private let tableLimits: InboxLimits
    private(set) var report: ImportReport
    /// The inboxes that are under way. They end before others begin, so few are ever incomplete.
    private var cursors: [Cursor] = []
    private var waiting: ArraySlice<ImportPlan.Inbox>
    /// Shrinks if the node's `--max-value` is less.
    private var batchBytesMax = 2 << 20
    /// Shrinks until it has found a key that another user owns, and then grows again.
    private var batchCountMax = batchEntriesMax

    init(_ plan: ImportPlan, from file: ImportFile, to node: ImportNode, tableLimits: InboxLimits) {
        self.plan = plan
        self.file = file
        self.node = node
        self.tableLimits = tableLimits
        report = ImportReport(plan, fileName: file.name)
        waiting = plan.inboxes[...]
    }

    /// Throws if it has to stop. No entry is lost then, and another run can send the rest.
    func run() throws {
        var progress = ImportProgress()
        var outageSinceMs: UInt64?
        while refillCursors() {
            let doneBefore = report.doneCount
            do {
                try sendBatch()
                outageSinceMs = nil
            } catch let refusal as ImportNode.Refusal where refusal.isTemporary {
                let nowMs = Clock.monotonicMs()
                if outageSinceMs == nil {
                    printError("\(refusal); trying again for \(Self.outageMsMax / 1000) s")
                }
                let sinceMs = report.doneCount > doneBefore ? nowMs : outageSinceMs ?? nowMs
                guard nowMs - sinceMs < Self.outageMsMax else { throw refusal }
                outageSinceMs = sinceMs
                usleep(Self.retryPauseUs)
            }
            progress.show("\(report.doneCount) of \(report.totalCount) notifications are done")
        }
    }

    /// False: all inboxes are done.
    private func refillCursors() -> Bool {
        for index in cursors.indices {
            while cursors[index].presentPositions.remove(cursors[index].position) != nil {
                let cursor = cursors[index]
                report.add(.present, of: plan.entries[cursor.position], key: cursor.inbox.key)
                cursors[index].position += 1
            }
        }
        cursors.removeAll { $0.position == $0.inbox.positions.upperBound }
        while cursors.count < Self.batchEntriesMax, let inbox = waiting.popFirst() {
            cursors.append(Cursor(inbox: inbox, position: inbox.positions.lowerBound))
        }
        return !cursors.isEmpty
    }

    /// Sends the next entry of the first inboxes. A position in the batch is also one in `cursors`.
    private func sendBatch() throws {
        var batch: [JSONText] = []
        var bytes = 0
        for cursor in cursors.prefix(batchCountMax) {
            let entry = plan.entries[cursor.position]
            guard batch.isEmpty || bytes + Int(entry.place.byteCount) <= batchBytesMax else {
                break
            }
            batch.append(try file.read(entry).batchEntry(timeMs: entry.timeMs))
            bytes += Int(entry.place.byteCount)
        }
        let refusals: [Int: ImportNode.Refusal]
        do {
            refusals = try node.append(batch)
            batchCountMax = min(2 * batchCountMax, Self.batchEntriesMax)
        } catch let refusal as ImportNode.Refusal where refusal.isOthersKey {
            guard batch.count == 1 else {
                batchCountMax = batch.count / 2
                return
            }
            refusals = [0: refusal]
        } catch let refusal as ImportNode.Refusal where refusal.isTooLarge {
            guard batch.count == 1 else {
                batchBytesMax = bytes / 2
                return
            }
            refusals = [0: refusal]
        }
        for index in batch.indices where refusals[index] == nil {
            report.importedCount += 1
            cursors[index].position += 1
        }
        try handle(refusals)
    }

    private func handle(_ refusals: [Int: ImportNode.Refusal]) throws {
        var temporary: ImportNode.Refusal?
        for (index, refusal) in refusals.sorted(by: { $0.key < $1.key }) {
            let entry = plan.entries[cursors[index].position]
            if refusal.isTemporary {
                temporary = refusal
            } else if refusal.isOutOfSpace {
                throw LoadFailure("\(file.name), line \(entry.place.line): \(refusal)")
            } else if refusal.isTooOld {
                try skipOldEntries(of: &cursors[index])
            } else {
                report.addFailure(of: entry, reason: "\(refusal)")
                cursors[index].position += 1
            }
        }
        if let temporary { throw temporary }
    }

    /// Reads an inbox that has refused an entry as too old, and reports on all entries that it would
    /// refuse too. If the page may be stale, it leaves the entry for the next batch.
    private func skipOldEntries(of cursor: inout Cursor) throws {
        let contents = try node.fetchContents(of: cursor.inbox.key)
        let refusedMs = plan.entries[cursor.position].timeMs
        let newestMs = contents.entries.first?.timeMs ?? 0
        let lines = plan.entries[cursor.inbox.positions].prefix {
            $0.timeMs <= max(refusedMs, newestMs)
        }
        var limits = tableLimits
        if !lines.allSatisfy(contents.has) {
            limits = try node.fetchLimits(of: cursor.inbox.key, tableLimits: tableLimits)
        }
        let verdicts = lines.map { contents.judge($0, limits: limits) }
        // Nothing in the page explains the refusal. In a cluster, a read can lag briefly.
        if newestMs < refusedMs, verdicts.last == .missing,
            cursor.repeatedPosition != cursor.position
        {
            cursor.repeatedPosition = cursor.position
            return
        }
        for (position, verdict) in zip(lines.indices, verdicts) where position >= cursor.position {
            report.add(verdict, of: lines[position], key: cursor.inbox.key)
        }
        cursor.position = lines.endIndex
        let later = lines.endIndex..<cursor.inbox.positions.upperBound
        cursor.presentPositions = Set(later.filter { contents.has(plan.entries[$0]) })
    }
}
