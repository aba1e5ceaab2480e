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

    struct Content: Equatable {
        var position: LogPosition
        /// The stamp of that message. The file of version 2.0.0 has none.
        var stamp: Stamp?
    }

    private struct Requests {
        var content: Content?
        var stops = false
    }

    private let requests = Guarded(Requests())
    private let waker: Waker

    /// nil: the file is missing or damaged, or it is about the log of another cluster id.
    static func read(in directory: String, clusterID: String) -> Content? {
        guard let bytes = try? FileBytes.read(directory + "/" + name, followsLink: false) else {
            return nil
        }
        var from = Unpacker(bytes)
        var content = Content(position: from.readLogPosition())
        if from.remainingBytes > MemoryLayout<UInt32>.size { content.stamp = from.readStamp() }
        return bytes == packed(content, clusterID: clusterID) ? content : nil
    }

    /// The file never gets shorter, so each version replaces the last one in place.
    private static func packed(_ content: Content, clusterID: String) -> [UInt8] {
        var packer = Packer()
        packer.put(content.position)
        if let stamp = content.stamp { packer.put(stamp) }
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

    func write(_ position: LogPosition, stamp: Stamp) {
        requests.withLock { $0.content = Content(position: position, stamp: stamp) }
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
            guard let content = wanted.content else { continue }
            do throws(SystemError) {
                try file.write(Self.packed(content, clusterID: clusterID))
                hasWarned = false
            } catch {
                if !hasWarned { log.warn("position not saved", ("error", "\(error)")) }
                hasWarned = true
            }
        }
    }
}
