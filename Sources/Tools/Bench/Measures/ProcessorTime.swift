import Machine

/// How long a thread has run, and how long it was ready to run but had no processor.
struct ProcessorTime: Sendable {
    var runningNs: UInt64 = 0
    var waitingNs: UInt64 = 0

    /// Of the calling thread, since its start.
    static func now() -> ProcessorTime {
        // "RUNNING WAITING TURNS". A kernel without scheduler statistics lacks the file.
        let fields = FileBytes.readText("/proc/thread-self/schedstat")?.split(separator: " ") ?? []
        let waitingNs = fields.dropFirst().first.flatMap { UInt64($0) }
        return ProcessorTime(runningNs: Clock.threadCPUTimeNs(), waitingNs: waitingNs ?? 0)
    }

    func since(_ start: ProcessorTime) -> ProcessorTime {
        ProcessorTime(
            runningNs: runningNs - start.runningNs,
            waitingNs: max(waitingNs, start.waitingNs) - start.waitingNs)
    }
}
