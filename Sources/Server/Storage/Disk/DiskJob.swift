import Journal
import Keyspace
import Machine

/// File work that may take long. A worker does it and returns it to the shard.
@safe struct DiskJob: WorkerJob {
    enum Work {
        case sync(Sync)
        case segment(JournalWriter.SegmentWish, zeroed: Bool)
        case firstSegment(RunFiles, shard: Int)
        /// Cuts a full and synced segment to its length and closes it.
        case trim(JournalWriter.Trim)
    }

    struct Sync {
        let sync: JournalWriter.Sync
        let files: [DiskFile]
        /// The latest stamp when the sync began. After the sync, all records up to it are durable.
        let stamp: Stamp
    }

    var job: Job
    let disk: FileDisk
    let work: Work
    /// The segment that the worker has made.
    var segment: JournalWriter.ReadySegment?
    var failure: DiskFailure?

    static func make(_ work: Work, _ disk: FileDisk, _ inbox: CompletionInbox) -> Place {
        let place = Place.allocate(capacity: 1)
        unsafe place.initialize(
            to: DiskJob(
                job: Job(inbox: inbox) { unsafe DiskJob.run($0) }, disk: disk, work: work))
        return unsafe place
    }

    /// Runs on a worker.
    private static func run(_ memory: UnsafeMutableRawPointer) {
        let place = unsafe memory.assumingMemoryBound(to: DiskJob.self)
        let disk = unsafe place.pointee.disk
        do throws(DiskFailure) {
            switch unsafe place.pointee.work {
            case .sync(let work): for file in work.files { try disk.sync(file) }
            case .segment(let missing, let zeroed):
                unsafe place.pointee.segment = try missing.make(disk, zeroed: zeroed)
            case .firstSegment(let files, let shard):
                unsafe place.pointee.segment = try files.firstSegment(of: shard)
            case .trim(let trim):
                defer { disk.close(trim.file) }
                try disk.truncate(trim.file, bytes: trim.bytes)
            }
        } catch {
            unsafe place.pointee.failure = error
        }
    }
}
