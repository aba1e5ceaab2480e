import Machine
import Safety

/// One step of a snapshot or a dump other than writing rows, such as opening or finishing the file.
/// Steps run on a pool of one thread, in the order in which they were submitted. Nobody waits for
/// them.
final class WorkerStep: BackgroundJob {
    private let body: @Sendable () -> Void

    /// Finished steps return here, and the next step releases them.
    private static let inbox = JobInbox<WorkerStep>()

    private init(_ body: @escaping @Sendable () -> Void) { self.body = body }

    static func submit(to worker: WorkerPool, _ body: @escaping @Sendable () -> Void) {
        let isSubmitted = inbox.submit(WorkerStep(body), to: worker)
        invariant(isSubmitted, "no room for a worker's step")
    }

    func run() {
        _ = Self.inbox.takeCompletedJobs()
        body()
    }
}
