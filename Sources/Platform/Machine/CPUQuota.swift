import Glibc
import Synchronization

/// The processor time that a cgroup may use in each period.
public struct CPUQuota: Equatable, Sendable {
    /// How often the kernel has stopped the cgroup, because its quota was used up.
    public struct Throttling: Equatable, Sendable {
        public var count: UInt64 = 0
        public var ns: UInt64 = 0
        /// The periods that have ended, with or without a stop; nil if the kernel does not tell.
        public var periods: UInt64?

        public init() {}
    }

    /// The clock of a child process that shares the quota, or 0.
    private static let childClock = Atomic<clockid_t>(0)

    public let quotaNs: UInt64
    public let periodNs: UInt64
    /// The folder of the cgroup that sets the quota.
    let folder: String

    /// In thousandths of a processor, rounded up.
    public var thousandths: Int { Int((quotaNs * 1000 - 1) / periodNs + 1) }

    /// The tightest quota of our cgroup and its ancestors; nil if there is none.
    public static func current() -> CPUQuota? { current(read: FileBytes.readText) }

    static func current(read: (String) -> String?) -> CPUQuota? {
        let quotas = ControlGroup.limits(
            of: "cpu", read: read,
            version2: { folder in
                let fields = read("\(folder)/cpu.max")?.split { $0 == " " || $0 == "\n" } ?? []
                guard fields.count == 2 else { return nil }
                return CPUQuota(quotaUs: fields[0], periodUs: fields[1], in: folder)
            },
            version1: { folder -> CPUQuota? in
                guard let quota = read("\(folder)/cpu.cfs_quota_us"),
                    let period = read("\(folder)/cpu.cfs_period_us")
                else { return nil }
                return CPUQuota(quotaUs: quota[...], periodUs: period[...], in: folder)
            })
        return quotas.min { $0.thousandths < $1.thousandths }
    }

    /// nil for no limit, which version 1 writes as -1 and version 2 as `max`.
    private init?(quotaUs: Substring, periodUs: Substring, in folder: String) {
        let valid: ClosedRange<UInt64> = 1...(.max / 1_000_000)
        guard let quota = UInt64(quotaUs.filter { $0 != "\n" }), valid.contains(quota),
            let period = UInt64(periodUs.filter { $0 != "\n" }), valid.contains(period)
        else { return nil }
        quotaNs = quota * 1000
        periodNs = period * 1000
        self.folder = folder
    }

    public func readThrottling() -> Throttling { readThrottling(read: FileBytes.readText) }

    func readThrottling(read: (String) -> String?) -> Throttling {
        var throttling = Throttling()
        for line in read("\(folder)/cpu.stat")?.split(separator: "\n") ?? [] {
            let fields = line.split(separator: " ")
            guard fields.count == 2, let value = UInt64(fields[1]) else { continue }
            switch fields[0] {
            case "nr_periods": throttling.periods = value
            case "nr_throttled": throttling.count = value
            case "throttled_usec": throttling.ns = value &* 1000
            case "throttled_time": throttling.ns = value
            default: break
            }
        }
        return throttling
    }

    // MARK: Use

    /// From now on this child's time counts as ours, in place of an earlier child's.
    public static func trackChildCPUTime(pid: Int32) {
        var clock = clockid_t()
        guard unsafe clock_getcpuclockid(pid, &clock) == 0 else { return }
        childClock.store(clock, ordering: .relaxed)
    }

    /// How long all threads of this process have run, and those of its child. The child's time is 0
    /// once it has ended. Each is a system call.
    public static func cpuTimeUsedNs() -> (own: UInt64, child: UInt64) {
        let clock = childClock.load(ordering: .relaxed)
        return (Clock.readNs(CLOCK_PROCESS_CPUTIME_ID), clock == 0 ? 0 : Clock.readNs(clock))
    }
}
