import CMachine
import Safety

/// The report that the process prints when it crashes.
///
/// It is one write to fd 2: the signal, the address, the thread, the version, the build id, and
/// return addresses as offsets. Decoding the offsets needs the unstripped binary. The process then
/// ends by the same signal, so a supervisor sees the real cause.
public enum CrashReport {
    /// Call it first on the main thread. Threads started by `Thread` register themselves.
    public static func install(program: String, version: String) {
        unsafe crash_install(program, version)
        unsafe abortProcess = { crash_abort() }
        crash_disable_cores()
    }
}
