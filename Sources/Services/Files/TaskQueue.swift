import Glibc
import Machine
import Safety

/// Threads that run tasks in the order of their arrival. Its users bound the number of tasks: each
/// transfer has at most two here.
///
/// It is safe because its semaphore is never freed.
@safe final class TaskQueue: @unchecked Sendable {
    typealias Task = @Sendable () -> Void

    /// New tasks are added to `back`; `front` is reversed.
    private let tasks = Guarded<(front: [Callback<Task>], back: [Callback<Task>])>(([], []))
    private let count = UnsafeMutablePointer<sem_t>.allocate(capacity: 1)

    init() { unsafe sem_init(count, 0, 0) }

    /// The threads run until the process ends.
    func start(_ name: String, threads: Int) throws(SystemError) {
        for index in 0..<threads {
            _ = try Thread.start(name: "\(name) \(index)") { [self] in
                while true { if unsafe sem_wait(count) == 0 { takeNext().invoke() } }
            }
        }
    }

    func enqueue(isUrgent: Bool = false, _ task: @escaping Task) {
        let task = Callback(task)
        tasks.withLock { isUrgent ? $0.front.append(task) : $0.back.append(task) }
        unsafe sem_post(count)
    }

    private func takeNext() -> Callback<Task> {
        tasks.withLock {
            if $0.front.isEmpty { $0 = ($0.back.reversed(), []) }
            return $0.front.removeLast()
        }
    }
}
