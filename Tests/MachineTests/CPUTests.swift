import Glibc
import Testing

@testable import Machine

@Suite("Processors") struct CPUTests {
    /// A machine's cgroup files as a dictionary, and what they allow in thousandths of a processor.
    struct Machine: Sendable, CustomTestStringConvertible {
        let testDescription: String
        let files: [String: String]
        let quota: Int?
    }

    static let machines = [
        Machine(testDescription: "no cgroups at all", files: [:], quota: nil),
        Machine(
            testDescription: "version 2, no limit",
            files: [
                "/proc/self/cgroup": "0::/user.slice\n",
                "/sys/fs/cgroup/user.slice/cpu.max": "max 100000\n",
            ],
            quota: nil),
        Machine(
            testDescription: "version 2, two and a half",
            files: [
                "/proc/self/cgroup": "0::/a/b\n", "/sys/fs/cgroup/a/b/cpu.max": "250000 100000\n",
            ],
            quota: 2500),
        Machine(
            testDescription: "version 2, a quarter, set on the parent",
            files: [
                "/proc/self/cgroup": "0::/a/b\n", "/sys/fs/cgroup/a/b/cpu.max": "400000 100000\n",
                "/sys/fs/cgroup/a/cpu.max": "25000 100000\n",
            ], quota: 250),
        Machine(
            testDescription: "version 2 in a container, the mount's root is ours",
            files: ["/proc/self/cgroup": "0::/\n", "/sys/fs/cgroup/cpu.max": "200000 100000\n"],
            quota: 2000),
        Machine(
            testDescription: "version 1 in a container that sees the host's path",
            files: [
                "/proc/self/cgroup":
                    "12:cpuset:/docker/f00\n5:cpu,cpuacct:/docker/f00\n1:name=systemd:/docker/f00\n0::/\n",
                "/sys/fs/cgroup/cpu/cpu.cfs_quota_us": "150000\n",
                "/sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n",
            ], quota: 1500),
        Machine(
            testDescription: "version 1, no limit",
            files: [
                "/proc/self/cgroup": "4:cpu,cpuacct:/\n",
                "/sys/fs/cgroup/cpu/cpu.cfs_quota_us": "-1\n",
                "/sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000\n",
            ], quota: nil),
        Machine(
            testDescription: "version 1 under the longer mount name",
            files: [
                "/proc/self/cgroup": "4:cpuacct,cpu:/a:b\n",
                "/sys/fs/cgroup/cpu,cpuacct/a:b/cpu.cfs_quota_us": "50000\n",
                "/sys/fs/cgroup/cpu,cpuacct/a:b/cpu.cfs_period_us": "50000\n",
            ], quota: 1000),
        Machine(
            testDescription: "files that make no sense",
            files: [
                "/proc/self/cgroup": "garbage\n0:\n0::/x\n:::\n",
                "/sys/fs/cgroup/x/cpu.max": "100000 0\n", "/sys/fs/cgroup/cpu.max": "-5 -5",
            ], quota: nil),
    ]

    @Test(arguments: machines)
    func `takes the tightest quota that is set, to the thousandth`(machine: Machine) {
        #expect(CPU.quotaThousandths { machine.files[$0] } == machine.quota)
    }

    @Test(arguments: ["throttled_usec 7000", "throttled_time 7000000"])
    func `reads the period and the pauses of the group that sets the quota`(line: String) throws {
        let files = [
            "/proc/self/cgroup": "0::/pod/node\n",
            "/sys/fs/cgroup/pod/node/cpu.max": "100000 100000\n",
            "/sys/fs/cgroup/pod/node/cpu.stat": "nr_throttled 0\n",
            "/sys/fs/cgroup/pod/cpu.max": "5000 20000\n",
            "/sys/fs/cgroup/pod/cpu.stat": "nr_periods 9\nnr_throttled 3\n\(line)\n",
        ]
        let quota = try #require(CPUQuota.current { files[$0] })
        #expect(quota.quotaNs == 5_000_000 && quota.periodNs == 20_000_000)
        let throttling = quota.readThrottling { files[$0] }
        #expect(throttling.count == 3 && throttling.ns == 7_000_000 && throttling.periods == 9)
    }

    @Test func `finds at least one and no more than the machine has`() {
        let count = CPU.availableCount()
        #expect(count >= 1 && count <= 8192)
        #expect(CPU.availableCount() == count)
    }

    @Test func `work in the background leaves half of a quota to the others`() {
        let shares = [nil, 4000, 2000, 1000, 250, 1].map {
            CPU.backgroundShareThousandths(quota: $0)
        }
        #expect(shares == [1000, 1000, 1000, 500, 125, 1])
    }

    /// A fifth of a processor: what takes 100 ms takes 500, less what the kernel's ticks round off. The load
    /// of others only makes it longer.
    @Test func `a paced thread rests in the middle of its work`() throws {
        let figures = Guarded<(workedNs: UInt64, tookNs: UInt64)>((0, 0))
        let thread = try Thread.start(name: "paced") {
            let start = Clock.monotonicNs()
            var worked: UInt64 = 0
            CPU.runThrottled(share: 200) {
                while worked < 100_000_000 { worked = threadNs() }
            }
            figures.withLock { $0 = (worked, Clock.monotonicNs() - start) }
        }
        thread.join()
        let (worked, took) = figures.withLock { $0 }
        #expect(took > worked * 3, "\(took) ns for \(worked) ns of work")
    }
}

private func threadNs() -> UInt64 {
    var time = timespec()
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time)
    return UInt64(time.tv_sec) * 1_000_000_000 + UInt64(time.tv_nsec)
}
