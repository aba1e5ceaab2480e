import Glibc
import Machine

/// Writes the cluster file in the background, because a sync can take seconds.
///
/// Versions are numbered, and reach the disk in that order. Each includes all earlier ones, so a
/// version that still waits is replaced by the next. A thread runs only while there is work.
public final class ClusterFileWriter: Sendable {
    /// The end of a write. It also stands for the versions that this one has replaced.
    struct Outcome {
        var number: UInt64
        var file: ClusterFile
        var failure: SystemError?
    }

    private struct State {
        var waiting: (file: ClusterFile, directory: String)?
        var lastNumber: UInt64 = 0
        var writingNumber: UInt64 = 0
        var endedNumber: UInt64 = 0
        var outcomes: [Outcome] = []

        var isIdle: Bool { endedNumber == lastNumber }
    }

    private let state = Guarded(State())

    /// The number of the newest version.
    var lastNumber: UInt64 { state.withLock { $0.lastNumber } }

    /// The number of the version that is being written; 0: none is.
    public var writingNumber: UInt64 { state.withLock { $0.writingNumber } }

    /// Whether this version is on the disk, or has failed.
    public func hasFinishedWriting(version number: UInt64) -> Bool {
        state.withLock { $0.endedNumber >= number }
    }

    /// `notify` is called after each new outcome.
    func beginWriting(
        _ file: ClusterFile, in directory: String, notify: @escaping @Sendable () -> Void
    ) {
        let wasIdle = state.withLock { state in
            defer { state.lastNumber += 1 }
            state.waiting = (file, directory)
            return state.isIdle
        }
        guard wasIdle else { return }
        do throws(SystemError) {
            _ = try Thread.start(name: "cluster-file") { self.writePendingVersions(notify: notify) }
        } catch {
            // At the limit of threads, a late heartbeat is better than no progress.
            writePendingVersions(notify: notify)
        }
    }

    func takeOutcomes() -> [Outcome] { state.withLock { exchange(&$0.outcomes, with: []) } }

    func waitUntilIdle() {
        while !state.withLock({ $0.isIdle }) { usleep(500) }
    }

    private func writePendingVersions(notify: () -> Void) {
        var isIdle = false
        while !isIdle {
            let (number, version) = state.withLock { state in
                state.writingNumber = state.lastNumber
                return (state.lastNumber, state.waiting.take()!)
            }
            var outcome = Outcome(number: number, file: version.file)
            do throws(SystemError) {
                try version.file.write(in: version.directory)
            } catch {
                outcome.failure = error
            }
            isIdle = state.withLock { state in
                state.writingNumber = 0
                state.endedNumber = number
                state.outcomes.append(outcome)
                return state.isIdle
            }
            notify()
        }
    }
}
