import Glibc
import Safety

/// One piece of slow work. It is the first member of a struct that the owner keeps alive until the
/// job returns to its inbox.
///
/// The work is a plain function, which finds its arguments and leaves its results in the memory
/// around the job:
///
///     struct Hashing { var job: Job; var password: …; var digest: … }
///     job.run = { job in let hashing = job.assumingMemoryBound(to: Hashing.self); … }
///
/// It is safe because it only stores `run` and `next`, and each use of them is marked.
@safe public struct Job {
    public typealias Run = @convention(c) (UnsafeMutableRawPointer) -> Void

    public enum Outcome: UInt8, Sendable {
        /// The job has not returned yet.
        case pending
        /// `run` has returned.
        case finished
        /// The pool was shut down first; `run` was never called.
        case cancelled
    }

    /// Called once on a worker with the address of the job.
    public var run: Run
    /// The inbox that receives the job when it is finished or cancelled.
    public var inbox: CompletionInbox
    public internal(set) var outcome = Outcome.pending
    /// The next job in the queue, or in the list that `drain` returns.
    public internal(set) var next: UnsafeMutablePointer<Job>?

    public init(inbox: CompletionInbox, run: @escaping Run) {
        self.inbox = inbox
        unsafe self.run = run
    }
}

/// Threads for work that would block a shard: password hashes, big files.
///
/// The queue is bounded. A full queue refuses the job (503 to the client), because more queueing
/// would only hide the overload. A shard waits here only for a short lock around a few pointers.
/// Results return through the job's inbox.
///
/// It is safe because it owns its lock and threads, and touches a job only between `submit`, which
/// is marked, and the inbox.
@safe public final class WorkerPool: @unchecked Sendable {
    /// One worker at a time hashes, one more works on files.
    public static let threadsDefault = 2

    /// A password hash takes about 60 ms, so the last of 64 jobs waits four seconds for one worker.
    /// Beyond that, it is better to ask the client to retry.
    public static let queuedJobsMaxDefault = 64

    private let mutex: UnsafeMutablePointer<pthread_mutex_t>
    private let wakeUp: UnsafeMutablePointer<pthread_cond_t>
    private let threadCount: Int
    private let threads: UnsafeMutablePointer<Thread>
    public let queuedJobsMax: Int

    // The mutex guards all fields below.
    private var first: UnsafeMutablePointer<Job>?
    private var last: UnsafeMutablePointer<Job>?
    private var queued = 0
    private var isShuttingDown = false

    /// Starts the threads, named after the pool.
    public static func start(
        name: String = "worker", threads: Int = threadsDefault,
        queuedJobsMax: Int = queuedJobsMaxDefault, policy: Thread.SchedulingPolicy = .fair
    ) throws(SystemError) -> WorkerPool {
        invariant(threads > 0 && queuedJobsMax > 0, "a pool without threads or queue")
        let pool = WorkerPool(threads: threads, queuedJobsMax: queuedJobsMax)
        for index in 0..<threads {
            do throws(SystemError) {
                let thread = try Thread.start(name: "\(name) \(index)") {
                    Thread.setSchedulingPolicy(policy)
                    pool.runWorkerLoop()
                }
                unsafe (pool.threads + index).initialize(to: thread)
            } catch {
                pool.stopThreads(startedCount: index)
                throw error
            }
        }
        return pool
    }

    /// A pool whose jobs wait until `runQueuedJob` is called, so that a test decides when they run.
    public static func withoutThreads(queuedJobsMax: Int) -> WorkerPool {
        WorkerPool(threads: 0, queuedJobsMax: queuedJobsMax)
    }

    private init(threads: Int, queuedJobsMax: Int) {
        unsafe mutex = .allocate(capacity: 1)
        unsafe wakeUp = .allocate(capacity: 1)
        unsafe self.threads = .allocate(capacity: threads)
        threadCount = threads
        self.queuedJobsMax = queuedJobsMax
        unsafe pthread_mutex_init(mutex, nil)
        unsafe pthread_cond_init(wakeUp, nil)
    }

    /// Every thread retains the pool, so this runs only after shutdown.
    deinit {
        unsafe pthread_cond_destroy(wakeUp)
        unsafe pthread_mutex_destroy(mutex)
        unsafe wakeUp.deallocate()
        unsafe mutex.deallocate()
        unsafe threads.deallocate()
    }

    /// Queues the job. The caller must not touch it until it returns to its inbox. Returns false if
    /// the queue is full or the pool is shutting down. Any thread may call this.
    public func submit(_ job: UnsafeMutablePointer<Job>) -> Bool {
        guard unsafe enqueue(job) else { return false }
        // Signals outside the lock. On one processor the worker would otherwise wake and block on
        // it.
        unsafe pthread_cond_signal(wakeUp)
        return true
    }

    private func enqueue(_ job: UnsafeMutablePointer<Job>) -> Bool {
        unsafe pthread_mutex_lock(mutex)
        defer { unsafe pthread_mutex_unlock(mutex) }
        guard !isShuttingDown && queued < queuedJobsMax else { return false }
        unsafe job.pointee.outcome = .pending
        unsafe job.pointee.next = nil
        if let last = unsafe last {
            unsafe last.pointee.next = job
        } else {
            unsafe first = job
        }
        unsafe last = job
        queued += 1
        return true
    }

    /// The number of queued jobs, not counting running ones.
    public var queuedCount: Int {
        unsafe pthread_mutex_lock(mutex)
        defer { unsafe pthread_mutex_unlock(mutex) }
        return queued
    }

    /// Cancels the queued jobs, waits for the running ones, and ends the threads. Then every accepted
    /// job is in its inbox, and no worker touches anything any more. Not to be called on a worker.
    public func shutdown() { stopThreads(startedCount: threadCount) }

    private func stopThreads(startedCount started: Int) {
        unsafe pthread_mutex_lock(mutex)
        let isFirst = !isShuttingDown
        isShuttingDown = true
        var cancelled = unsafe first
        unsafe first = nil
        unsafe last = nil
        queued = 0
        unsafe pthread_cond_broadcast(wakeUp)
        unsafe pthread_mutex_unlock(mutex)
        guard isFirst else { return }
        while let job = unsafe cancelled {
            unsafe cancelled = job.pointee.next
            unsafe WorkerPool.returnToInbox(job, outcome: .cancelled)
        }
        for index in 0..<started { unsafe (threads + index).move().join() }
    }

    /// Runs the oldest job of a pool without threads on the calling thread. False: none is queued.
    public func runQueuedJob() -> Bool {
        invariant(threadCount == 0, "a worker could take the job first")
        return queuedCount > 0 && runNextJob()
    }

    private func runWorkerLoop() {
        while runNextJob() {}
    }

    /// Waits for a job, and runs it. False: no more will come.
    private func runNextJob() -> Bool {
        guard let job = unsafe waitForJob() else { return false }
        unsafe job.pointee.run(UnsafeMutableRawPointer(job))
        unsafe WorkerPool.returnToInbox(job, outcome: .finished)
        return true
    }

    /// Waits for the next job. Returns nil when no more will come.
    private func waitForJob() -> UnsafeMutablePointer<Job>? {
        unsafe pthread_mutex_lock(mutex)
        defer { unsafe pthread_mutex_unlock(mutex) }
        while unsafe first == nil && !isShuttingDown { unsafe pthread_cond_wait(wakeUp, mutex) }
        guard let job = unsafe first else { return nil }
        unsafe first = job.pointee.next
        if unsafe first == nil { unsafe last = nil }
        queued -= 1
        return unsafe job
    }

    /// Reads `inbox` first, because the job belongs to its owner again as soon as it is posted.
    private static func returnToInbox(_ job: UnsafeMutablePointer<Job>, outcome: Job.Outcome) {
        let inbox = unsafe job.pointee.inbox
        unsafe job.pointee.outcome = outcome
        unsafe inbox.post(job)
    }
}
