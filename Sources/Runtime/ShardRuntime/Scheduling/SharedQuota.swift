import Machine
import Monitoring
import Pools
import Synchronization

/// The CPU quota of the node's cgroup, and what all its threads and its NATS have used of it.
package final class SharedQuota: Sendable {
    private struct State {
        var quota: CPUQuota?
        var pacer: QuotaPacer?
        var sampledNs: UInt64 = 0
        var sample: (own: UInt64, child: UInt64) = (0, 0)
        var usedNs: UInt64 = 0
        var throttling = CPUQuota.Throttling()

        mutating func sampleCPUUsage(atNs nowNs: UInt64) {
            let new = CPUQuota.cpuTimeUsedNs()
            // A NATS that was restarted begins at 0.
            let childNs = new.child - min(new.child, sample.child)
            let ns = new.own - min(new.own, sample.own) + childNs
            sample = new
            sampledNs = nowNs
            usedNs += ns
            pacer?.chargeCPUTime(ns, atNs: nowNs) { [quota] in quota?.readThrottling().periods }
        }
    }

    /// A sample takes one or two system calls, so shards share one.
    private static let sampleAgeNsMax: UInt64 = 200_000

    private let state = Guarded(State())
    private let paces = Atomic(false)
    private let limitThousandths = Atomic(0)

    init() { reloadCgroupQuota() }

    /// False without a quota, and with one that the node's processors can't use up.
    var isPacing: Bool { paces.load(ordering: .relaxed) }

    /// The quota in thousandths of a processor. nil unless `isPacing`. It takes no lock.
    package var thousandths: Int? {
        let thousandths = limitThousandths.load(ordering: .relaxed)
        return thousandths > 0 ? thousandths : nil
    }

    /// Reads the cgroup's files again: an operator may change the quota at any time.
    package func reloadCgroupQuota() {
        let quota = CPUQuota.current()
        let throttling = quota?.readThrottling()
        let limit = quota.flatMap { $0.thousandths < 1000 * CPU.affinityCount() ? $0 : nil }
        limitThousandths.store(limit?.thousandths ?? 0, ordering: .relaxed)
        state.withLock { state in
            if quota != nil { state.sampleCPUUsage(atNs: Clock.monotonicNs()) }
            if quota != state.quota {
                state.quota = quota
                state.pacer = limit.map { QuotaPacer(quotaNs: $0.quotaNs, periodNs: $0.periodNs) }
            }
            if let throttling { state.throttling = throttling }
            paces.store(state.pacer != nil, ordering: .relaxed)
        }
    }

    /// When to ask again. nil: the work may run now.
    func pausedUntilNs(for work: QuotaPacer.Work, atNs nowNs: UInt64) -> UInt64? {
        state.withLock { state in
            if nowNs > state.sampledNs + Self.sampleAgeNsMax { state.sampleCPUUsage(atNs: nowNs) }
            return state.pacer?.pausedUntilNs(for: work, atNs: nowNs)
        }
    }

    /// nil without a quota.
    var metrics: QuotaMetrics? {
        state.withLock { state in
            state.quota.map { QuotaMetrics($0, usedNs: state.usedNs, throttling: state.throttling) }
        }
    }
}
