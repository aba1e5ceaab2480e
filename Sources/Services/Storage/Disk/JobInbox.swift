import Machine

/// Work for a worker thread. Its owner must not use it between `submit` and its return.
protocol BackgroundJob: AnyObject {
    /// Runs on a worker.
    func run()
}

/// Sends jobs of one type to workers, and keeps each alive until its owner has taken it back.
struct JobInbox<Work: BackgroundJob>: Sendable {
    private let inbox: CompletionInbox

    /// An inbox that wakes nobody.
    init() { inbox = CompletionInbox(argument: 0) { _ in } }

    init(waking waker: Waker) {
        inbox = CompletionInbox(argument: UInt(waker.descriptor)) {
            Waker(descriptor: Int32($0)).wake()
        }
    }

    var isEmpty: Bool { inbox.isEmpty }

    /// False: the queue of the workers is full.
    func submit(_ work: Work, to workers: WorkerPool) -> Bool {
        let job = unsafe Job(inbox: inbox) {
            unsafe $0.assumingMemoryBound(to: Envelope.self).pointee.work.run()
        }
        let envelope = Envelope.Pointer.allocate(capacity: 1)
        unsafe envelope.initialize(to: Envelope(job: job, work: work))
        if unsafe workers.submit(Envelope.asJob(envelope)) { return true }
        unsafe Envelope.free(envelope)
        return false
    }

    /// The jobs that have returned since the last call, oldest first.
    func takeCompletedJobs() -> [Work] {
        var returned: [Work] = []
        var next = unsafe inbox.drain()
        while let job = unsafe next {
            unsafe next = job.pointee.next
            let envelope = unsafe Envelope.pointer(from: job)
            unsafe returned.append(unsafeDowncast(envelope.pointee.work, to: Work.self))
            unsafe Envelope.free(envelope)
        }
        return returned
    }
}

private struct Envelope: WorkerJob {
    var job: Job
    let work: any BackgroundJob
}
