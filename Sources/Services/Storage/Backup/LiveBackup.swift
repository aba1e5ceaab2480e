public import Cluster
import Journal
public import Machine

/// The backup of a running node: a new snapshot, and the journals up to where that snapshot ended.
///
/// The snapshot's worker opens and reads the files, one block ahead of the shard that sends them.
/// So the shard never waits for the disk, and a slow client costs no memory.
public final class LiveBackup: @unchecked Sendable {
    public enum ReadResult: Sendable {
        /// The shard is woken when there is more.
        case waiting
        case block([UInt8], totalBytes: Int, isLast: Bool)
        case failed(String)
    }

    private let snapshotter: Snapshotter
    private let options: [UInt8]
    /// The groups whose records and files count in this backup.
    let groups: GroupSet
    private let waker: Waker
    private let ready = Guarded(ReadResult.waiting)
    /// Only the worker touches it. Closing a deleted file waits for the disk, too.
    private var writer: BackupWriter?
    /// Set before the snapshot is requested, and read only by the worker after that.
    private var didEndSnapshot: (@Sendable (LiveBackup) -> Void)?
    /// Keeps the bytes of files on the disk while the backup exists. Only its shard sets it.
    public var heldFiles: (any Sendable)?
    /// Files whose bytes no living node has. Only its shard sets it.
    public var lostFiles = 0

    /// Whether its shard has taken a block.
    public private(set) var hasBegun = false

    /// nil: another backup is in progress.
    public init?(
        _ snapshotter: Snapshotter, rules: [String], filesOf groups: GroupSet = .all,
        waking waker: Waker
    ) {
        self.groups = groups
        self.snapshotter = snapshotter
        options = RestoredOptions.fileContents(for: rules)
        self.waker = waker
        guard snapshotter.admit(self) else { return nil }
        recordProgress()
    }

    /// Fixes the start: the backup has every change that this node has made so far.
    /// `didEndSnapshot` is called on the worker, and must lead to `beginBlocks`.
    public func fixStartPoint(
        at nowMs: UInt64, didEndSnapshot: @escaping @Sendable (LiveBackup) -> Void
    ) {
        self.didEndSnapshot = didEndSnapshot
        snapshotter.requestSnapshot(for: self, at: nowMs)
    }

    /// Call this once the bytes of the files that the snapshot names are on the disk.
    public func beginBlocks() { snapshotter.runOnWorker { [self] in readFirstBlock() } }

    /// Tells the list of problems that the backup moves.
    public func recordProgress() { snapshotter.recordProgress(of: self) }

    public func fail(_ reason: String) { publishResult(.failed(reason)) }

    public func takeNextBlock() -> ReadResult {
        let next = ready.withLock { ready in
            defer { ready = .waiting }
            return ready
        }
        if case .block = next {
            hasBegun = true
            recordProgress()
        }
        if case .block(_, _, false) = next { snapshotter.runOnWorker { [self] in readBlock() } }
        return next
    }

    /// Call this once, when the reply is complete or its client has gone.
    public func end() {
        if snapshotter.isAdmitted(self) { snapshotter.runOnWorker { [self] in closeFiles() } }
    }

    // MARK: The worker's side

    func openFiles(_ disk: any Disk, endingAt ends: [UInt64]) {
        guard snapshotter.isAdmitted(self) else { return }
        do throws(JournalFailure) {
            writer = try BackupWriter(disk, options: options, endingAt: ends)
            didEndSnapshot?(self)
        } catch {
            fail("\(error)")
        }
    }

    private func readFirstBlock() {
        guard let writer else { return }
        do throws(JournalFailure) {
            try writer.addUserFiles {
                // See `VersionID.group`.
                groups.has((Int($0.suffix(2), radix: 16) ?? 0) & 127)
            }
            readBlock()
        } catch {
            fail("\(error)")
        }
    }

    private func readBlock() {
        guard let writer else { return }
        do throws(JournalFailure) {
            let bytes = try writer.nextBlock()
            // The client may ask for the next backup as soon as it has this block.
            if writer.isAtEnd { closeFiles() }
            publishResult(.block(bytes, totalBytes: writer.bytes, isLast: writer.isAtEnd))
        } catch {
            fail("\(error)")
        }
    }

    private func closeFiles() {
        writer = nil
        snapshotter.removeBackup(self)
    }

    private func publishResult(_ next: ReadResult) {
        ready.withLock { if case .failed = $0 {} else { $0 = next } }
        waker.wake()
    }
}
