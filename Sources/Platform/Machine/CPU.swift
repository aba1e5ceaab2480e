import CMachine

/// How many processors this process may really use.
///
/// In a container, `nproc` shows the whole machine even if a quota applies. With one shard per
/// core, the quota would stop all shards together for most of every period.
public enum CPU {
    /// The smaller of the affinity mask and the cgroup's quota rounded up; at least one.
    public static func available() -> Int {
        // cpusets narrow the affinity mask too.
        let allowed = max(1, Int(machine_allowed_cpus()))
        guard let quota = quota(read: FileBytes.text) else { return allowed }
        return min(allowed, (quota + 999) / 1000)
    }

    /// The share of one processor for background work, in thousandths: all of it without a quota,
    /// otherwise half of the quota. When the quota is used up, all threads of the process stop.
    public static func backgroundShare() -> Int {
        backgroundShare(quota: quota(read: FileBytes.text))
    }

    static func backgroundShare(quota: Int?) -> Int {
        guard let quota else { return 1000 }
        return min(1000, max(1, quota / 2))
    }

    /// Runs `work` on the calling thread, with pauses that limit it to `share` thousandths of a
    /// processor. The thread must have been started by `Thread`.
    public static func pace<Failure: Error>(
        _ share: Int, _ work: () throws(Failure) -> Void
    ) throws(Failure) {
        guard share < 1000, machine_pace_begin(Int32(share)) == 0 else { return try work() }
        defer { machine_pace_end() }
        try work()
    }

    /// The cgroup's CPU limit in thousandths of a processor, or nil if there is none. It is the
    /// lowest limit of our group and its ancestors.
    static func quota(read: (String) -> String?) -> Int? {
        ControlGroup.tightest(
            of: "cpu", read: read,
            version2: { read("\($0)/cpu.max").flatMap(parseMax) },
            version1: { folder in
                guard let quota = read("\(folder)/cpu.cfs_quota_us"),
                    let period = read("\(folder)/cpu.cfs_period_us")
                else { return nil }
                return parseQuota(quota, period: period)
            })
    }

    /// `cpu.max` of version 2: quota and period in microseconds, or the word `max`.
    static func parseMax(_ text: String) -> Int? {
        let fields = text.split { $0 == " " || $0 == "\n" }
        guard fields.count == 2 else { return nil }
        return parseQuota(String(fields[0]), period: String(fields[1]))
    }

    /// Quota over period, rounded up. Version 1 writes -1 for no limit.
    static func parseQuota(_ quota: String, period: String) -> Int? {
        guard let quota = Int(quota.filter { $0 != "\n" }), quota > 0, quota <= Int.max / 1000,
            let period = Int(period.filter { $0 != "\n" }), period > 0
        else { return nil }
        return (quota * 1000 - 1) / period + 1
    }
}
