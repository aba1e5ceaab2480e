import Glibc
import Machine
import Pools
import Safety

/// Threads that run tasks. Its users bound the number of tasks: each transfer has at most two here.
///
/// The tasks of one tenant begin in the order of their arrival, and tenants take turns. Otherwise each
/// piece of a download would wait for the syncs of all uploads that another user has begun.
///
/// It is safe because its semaphore is never freed.
@safe final class TaskQueue: @unchecked Sendable {
    typealias Task = @Sendable () -> Void

    /// A `FairQueue` keeps an element for a while after its turn. So the task is taken out of this,
    /// or the versions that it holds would stay.
    private final class Entry {
        var task: Callback<Task>?

        init(_ task: Callback<Task>) { self.task = task }
    }

    private struct Waiting {
        var urgent: [Callback<Task>] = []
        var others = FairQueue<Entry>(.files, capacity: 0)
    }

    /// No user has this number.
    private static let nodeTenant = Tenant.user(.max)

    private let tasks = Guarded(Waiting())
    private let count = UnsafeMutablePointer<sem_t>.allocate(capacity: 1)

    init() { unsafe sem_init(count, 0, 0) }

    /// The threads run until the process ends.
    func start(_ name: String, threads: Int) throws(SystemError) {
        for index in 0..<threads {
            _ = try Thread.start(name: "\(name) \(index)") { [self] in
                while true { if unsafe sem_wait(count) == 0 { takeNext()?.invoke() } }
            }
        }
    }

    /// A task without a tenant is the node's own. An urgent task runs before all others.
    func enqueue(for tenant: Tenant? = nil, isUrgent: Bool = false, _ task: @escaping Task) {
        let task = Callback(task)
        tasks.withLock {
            if isUrgent { return $0.urgent.append(task) }
            $0.others.enqueue(alreadyCounted: Entry(task), for: tenant ?? Self.nodeTenant)
        }
        unsafe sem_post(count)
    }

    private func takeNext() -> Callback<Task>? {
        tasks.withLock { $0.urgent.popLast() ?? $0.others.popNext()?.task.take() }
    }
}
