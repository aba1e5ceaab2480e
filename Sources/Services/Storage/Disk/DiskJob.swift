import Journal
import Keyspace

/// File work that may take long. A worker does it and returns it to the shard.
final class DiskJob: BackgroundJob {
    enum Work {
        case sync(Sync)
        case segment(JournalWriter.SegmentRequest, zeroed: Bool)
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

    let disk: any Disk
    let work: Work
    /// The segment that the worker has made.
    var segment: JournalWriter.ReadySegment?
    var failure: DiskFailure?

    init(_ work: Work, _ disk: any Disk) {
        self.work = work
        self.disk = disk
    }

    func run() {
        do throws(DiskFailure) {
            switch work {
            case .sync(let work): for file in work.files { try disk.sync(file) }
            case .segment(let request, let zeroed):
                segment = try request.createSegment(on: disk, zeroed: zeroed)
            case .firstSegment(let files, let shard):
                segment = try files.firstSegment(of: shard)
            case .trim(let trim):
                defer { disk.close(trim.file) }
                try disk.truncate(trim.file, bytes: trim.bytes)
            }
        } catch {
            failure = error
        }
    }
}
