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

    /// A `FairQueue` would keep a task for a while after its turn, and with it the versions that it
    /// holds.
    private struct Waiting {
        /// New tasks are added to `back`; `front` is reversed.
        private struct Line {
            var front: [Callback<Task>] = []
            var back: [Callback<Task>] = []

            var isEmpty: Bool { front.isEmpty && back.isEmpty }

            mutating func popFirst() -> Callback<Task>? {
                if front.isEmpty { (front, back) = (back.reversed(), []) }
                return front.popLast()
            }
        }

        private var urgent: [Callback<Task>] = []
        private var lines: [Tenant?: Line] = [:]
        /// The keys of `lines`. The first is served next.
        private var turns: ArraySlice<Tenant?> = []

        mutating func add(_ task: Callback<Task>, for tenant: Tenant?, isUrgent: Bool) {
            if isUrgent { return urgent.append(task) }
            if lines[tenant] == nil { turns.append(tenant) }
            lines[tenant, default: Line()].back.append(task)
        }

        mutating func takeNext() -> Callback<Task>? {
            if let task = urgent.popLast() { return task }
            guard let tenant = turns.popFirst(), var line = lines.removeValue(forKey: tenant) else {
                return nil
            }
            let task = line.popFirst()
            if !line.isEmpty {
                lines[tenant] = line
                turns.append(tenant)
            }
            return task
        }
    }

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
        tasks.withLock { $0.add(task, for: tenant, isUrgent: isUrgent) }
        unsafe sem_post(count)
    }

    private func takeNext() -> Callback<Task>? { tasks.withLock { $0.takeNext() } }
}
