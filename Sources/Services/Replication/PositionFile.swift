import Keyspace
import Cluster
import Journal
import Machine
import Safety

/// The last message of the strong log that this node has applied.
///
/// The cluster file is up to a second behind. After a kill, only this file shows that NATS once had
/// the writes of that second. It is never synced, and a node can do without it. A thread of its own
/// writes it, because even that can wait for a stalled disk.
final class PositionFile: Sendable {
    private static let name = "strong-position"

    private struct Requests {
        var position: LogPosition?
        var stops = false
    }

    private let requests = Guarded(Requests())
    private let waker: Waker

    /// nil: the file is missing or damaged, or it is about the log of another cluster id.
    static func read(in directory: String, clusterID: String) -> LogPosition? {
        guard let bytes = try? FileBytes.read(directory + "/" + name, followsLink: false) else {
            return nil
        }
        var from = Unpacker(bytes)
        let position = from.readLogPosition()
        return bytes == packed(position, clusterID: clusterID) ? position : nil
    }

    /// The length is always the same, so each version replaces the last one in place.
    private static func packed(_ position: LogPosition, clusterID: String) -> [UInt8] {
        var packer = Packer()
        packer.put(position)
        let covered = packer.bytes + clusterID.utf8
        packer.put(checksum(of: covered.bytes))
        return packer.bytes
    }

    init(in directory: String, clusterID: String, log: Logger) throws(SystemError) {
        waker = try Waker.make()
        _ = try Thread.start(name: "position") { [self] in
            runWriteLoop(to: directory + "/" + Self.name, clusterID: clusterID, log: log)
        }
    }

    deinit { waker.close() }

    func write(_ position: LogPosition) {
        requests.withLock { $0.position = position }
        waker.wake()
    }

    /// Ends the thread.
    func close() {
        requests.withLock { $0.stops = true }
        waker.wake()
    }

    private func runWriteLoop(to path: String, clusterID: String, log: Logger) {
        var file = OverwrittenFile(path: path)
        var hasWarned = false
        while true {
            waker.wait(timeoutMs: 60_000)
            let wanted = requests.withLock { exchange(&$0, with: Requests()) }
            if wanted.stops { return }
            guard let position = wanted.position else { continue }
            do throws(SystemError) {
                try file.write(Self.packed(position, clusterID: clusterID))
                hasWarned = false
            } catch {
                if !hasWarned { log.warn("position not saved", ("error", "\(error)")) }
                hasWarned = true
            }
        }
    }
}
