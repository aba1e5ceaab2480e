import CMachine
import Glibc
import Safety

/// One kernel thread that runs one closure from start to end.
///
/// A shard is built *inside* the closure, so its state is never shared nor moved between threads.
/// Signals are left to the main thread: they are blocked here, except for the ones that a thread
/// raises by its own fault. Blocking those would make the kernel end the process at once, without
/// the crash report.
public struct Thread: ~Copyable {
    /// The kernel keeps 15 characters and a terminator of a thread's name; longer ones are cut.
    public static let nameBytesMax = 15

    /// Enough for deep but bounded parsing; the pages that are never reached cost nothing.
    public static let stackBytesDefault = 1 << 20

    private let handle: pthread_t

    /// Starts the thread. The closure is run once and released on the new thread.
    public static func start(
        name: String, stackBytes: Int = stackBytesDefault, _ body: @escaping @Sendable () -> Void
    ) throws(SystemError) -> Thread {
        let launch = unsafe Unmanaged.passRetained(Launch(name: name, body: body))
        var attributes = pthread_attr_t()
        unsafe pthread_attr_init(&attributes)
        defer { unsafe pthread_attr_destroy(&attributes) }
        var code = unsafe pthread_attr_setstacksize(&attributes, stackBytes)
        var handle = pthread_t()
        if code == 0 {
            // A new thread inherits its creator's signal mask. Blocking signals here first means
            // that the new thread can never receive one.
            var inherited = sigset_t()
            var blocked = Thread.blockedSignals()
            unsafe pthread_sigmask(SIG_SETMASK, &blocked, &inherited)
            code = unsafe pthread_create(&handle, &attributes, threadMain, launch.toOpaque())
            unsafe pthread_sigmask(SIG_SETMASK, &inherited, nil)
        }
        guard code == 0 else {
            unsafe launch.release()
            throw SystemError(
                "pthread_create \(name)", code,
                hint: code == EAGAIN ? "raise the limit on processes (ulimit -u, pids.max)" : "")
        }
        return Thread(handle: handle)
    }

    private init(handle: pthread_t) { self.handle = handle }

    /// Waits for the closure to return. A thread that is dropped without `join` keeps running.
    public consuming func join() {
        let code = pthread_join(handle, nil)
        invariant(code == 0, "pthread_join: \(SystemError.message(for: code))")
        discard self
    }

    deinit { pthread_detach(handle) }

    /// The scheduling policy of a thread that shares a processor.
    public enum SchedulingPolicy: Sendable {
        case fair
        /// The same share of the processor, in slices of 250 µs. A yield gives up only the rest of one.
        case shortSlices
        /// For short, urgent work: the thread runs as soon as it wakes.
        case urgent
        /// For long work: the thread runs when the processor is otherwise idle.
        case background
    }

    /// Sets the calling thread's scheduling policy. If the kernel refuses, only timing is affected.
    public static func setSchedulingPolicy(_ policy: SchedulingPolicy) {
        switch policy {
        case .fair: break
        case .shortSlices: _ = machine_set_scheduling(Int32(MACHINE_IN_SHORT_SLICES))
        case .urgent: _ = machine_set_scheduling(Int32(MACHINE_PROMPTLY))
        case .background: _ = machine_set_scheduling(Int32(MACHINE_IN_BACKGROUND))
        }
    }

    /// Binds the calling thread to one processor, given by the kernel's number.
    public static func pin(cpu: Int) throws(SystemError) {
        let code = machine_pin(Int32(clamping: cpu))
        if code != 0 {
            throw SystemError(
                "sched_setaffinity \(cpu)", code,
                hint: "the processor is offline or outside the allowed set (cpuset, taskset)")
        }
    }

    /// The processor on which the calling thread runs at this moment; nil if the kernel doesn't say.
    public static var currentCPU: Int? {
        let cpu = machine_current_cpu()
        return cpu >= 0 ? Int(cpu) : nil
    }

    /// Lets another thread run that waits for the calling thread's processor.
    public static func yieldProcessor() { sched_yield() }

    /// The calling thread's name, as tools like `top -H` show it.
    public static var currentName: String {
        unsafe withUnsafeTemporaryAllocation(of: CChar.self, capacity: nameBytesMax + 1) { name in
            let code = unsafe machine_thread_name(name.baseAddress!)
            return code == 0 ? unsafe String(cString: name.baseAddress!) : ""
        }
    }

    private static func blockedSignals() -> sigset_t {
        var set = sigset_t()
        unsafe sigfillset(&set)
        for signal in [SIGSEGV, SIGBUS, SIGILL, SIGFPE, SIGABRT, SIGTRAP, SIGSYS] {
            unsafe sigdelset(&set, signal)
        }
        return set
    }
}

/// The data that the creator passes to the new thread.
private final class Launch {
    let name: String
    var body: Callback<@Sendable () -> Void>?

    init(name: String, body: @escaping @Sendable () -> Void) {
        self.name = name
        self.body = Callback(body)
    }
}

private func threadMain(_ argument: UnsafeMutableRawPointer?) -> UnsafeMutableRawPointer? {
    let launch = unsafe Unmanaged<Launch>.fromOpaque(argument!).takeRetainedValue()
    let name = String(decoding: launch.name.utf8.prefix(Thread.nameBytesMax), as: UTF8.self)
    unsafe machine_thread_set_name(name)
    crash_thread_enter()
    let body = launch.body.take()!
    body.invoke()
    crash_thread_leave()
    return nil
}
