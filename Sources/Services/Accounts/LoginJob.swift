import Glibc
import Identity
import Machine
import Safety
import Synchronization

/// A job that computes one password hash on the worker thread. The worker pool has a pointer to the
/// job, so the job must not move.
struct LoginJob: WorkerJob, ~Copyable {
    enum Outcome {
        /// There was no memory for the hash, or there is no worker.
        case failed
        case derived(PasswordHash)
        case compared(Bool)
    }

    var job: Job
    let hashing: Logins.HashJob
    var outcome = Outcome.failed

    static func make(inbox: CompletionInbox, _ hashing: Logins.HashJob) -> Pointer {
        let pointer = Pointer.allocate(capacity: 1)
        unsafe pointer.initialize(
            to: LoginJob(job: Job(inbox: inbox) { unsafe LoginJob.run($0) }, hashing: hashing))
        return unsafe pointer
    }

    /// The worker's `nice` value: shards go first. A hash takes a core for tens of milliseconds,
    /// and on a machine with one core requests would wait for it.
    private static let niceness: Int32 = 10

    /// The part of one processor that the worker may use, where the process has a quota.
    private static let share = CPU.backgroundShareThousandths()

    /// How many hashes the process is computing.
    static let running = Atomic(0)

    /// Runs on the worker.
    private static func run(_ memory: UnsafeMutableRawPointer) {
        let pointer = unsafe memory.assumingMemoryBound(to: LoginJob.self)
        // This changes only the current thread: for `setpriority`, Linux treats a thread as a
        // process.
        _ = setpriority(__priority_which_t(PRIO_PROCESS.rawValue), 0, niceness)
        let hashing = unsafe pointer.pointee.hashing
        running.add(1, ordering: .relaxed)
        defer { running.subtract(1, ordering: .relaxed) }
        CPU.runThrottled(share: share) {
            unsafe pointer.pointee.outcome = computeHash(for: hashing)
        }
    }

    private static func computeHash(for hashing: Logins.HashJob) -> Outcome {
        do throws(PasswordHash.Failure) {
            switch hashing.work {
            case .derive(let cost):
                let salt = Randomness.bytes(PasswordHash.saltBytes)
                return .derived(
                    try PasswordHash.derive(hashing.secret.secret, salt: salt.bytes, cost: cost))
            case .compare(let password):
                return .compared(try password.matches(hashing.secret.secret))
            }
        } catch {
            return .failed
        }
    }
}
