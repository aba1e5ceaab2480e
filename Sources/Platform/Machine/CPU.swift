import CMachine

/// How many processors this process may really use.
///
/// In a container, `nproc` shows the whole machine even if a quota applies. With one shard per
/// core, the quota would stop all shards together for most of every period.
public enum CPU {
    /// The smaller of the affinity mask and the cgroup's quota rounded up; at least one.
    public static func availableCount() -> Int {
        guard let quota = quotaThousandths(read: FileBytes.readText) else { return affinityCount() }
        return min(affinityCount(), (quota + 999) / 1000)
    }

    /// The processors in the affinity mask, which cpusets narrow too; at least one.
    public static func affinityCount() -> Int { max(1, Int(machine_allowed_cpus())) }

    /// The share of one processor for background work, in thousandths: all of it without a quota,
    /// otherwise half of the quota. When the quota is used up, all threads of the process stop.
    public static func backgroundShareThousandths() -> Int {
        backgroundShareThousandths(quota: quotaThousandths(read: FileBytes.readText))
    }

    static func backgroundShareThousandths(quota: Int?) -> Int {
        guard let quota else { return 1000 }
        return min(1000, max(1, quota / 2))
    }

    /// Runs `work` on the calling thread, with pauses that limit it to `share` thousandths of a
    /// processor. The thread must have been started by `Thread`.
    public static func runThrottled<Failure: Error>(
        share: Int, _ work: () throws(Failure) -> Void
    ) throws(Failure) {
        guard share < 1000, machine_pace_begin(Int32(share)) == 0 else { return try work() }
        defer { machine_pace_end() }
        try work()
    }

    /// The cgroup's CPU limit in thousandths of a processor, or nil if there is none.
    static func quotaThousandths(read: (String) -> String?) -> Int? {
        CPUQuota.current(read: read)?.thousandths
    }
}
