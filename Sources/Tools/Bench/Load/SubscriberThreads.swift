import Machine
import Synchronization

/// Starts the subscriber threads and collects their statistics.
typealias SubscriberThreads = LoadThreads<SubscriberStats>

extension SubscriberThreads {
    static func start(
        plans: [SubscriberLoop.Plan], peer: Peer, log: EventLog?, request: SubscribeRequest,
        cpus: [Int], control: RunControl
    ) throws(SystemError) -> SubscriberThreads {
        var subscribers = SubscriberThreads(count: plans.count)
        for (index, plan) in plans.enumerated() {
            let start = SubscriberThread(
                plan: plan, peer: peer, log: log, request: request,
                cpu: cpus.isEmpty ? nil : cpus[index % cpus.count],
                status: subscribers.statuses[index], control: control)
            subscribers.threads.append(
                try ThreadHandle(name: "subscriber \(index)") { start.run() })
        }
        return subscribers
    }

    /// Streams answered with 200, once all threads are ready.
    var connectedSoFar: UInt64 {
        stats.reduce(0) { $0 + $1.connected }
    }

    /// Records the latency of the slowest subscriber, for each measured event that all subscribers
    /// received.
    func recordSlowestDeliveries(
        _ log: EventLog, subscribersOfKey: [UInt32], fromNs: UInt64, untilNs: UInt64,
        ours: inout Histogram, kernel: inout Histogram
    ) -> (measured: UInt64, complete: UInt64) {
        let threads = stats.map { $0.events }
        var measured: UInt64 = 0
        var complete: UInt64 = 0
        log.forEachAcknowledged(fromNs: fromNs, untilNs: untilNs) { number, event in
            var all = SubscriberStats.Reception()
            for thread in threads where number < thread.count { all.merge(thread[number]) }
            measured += 1
            let audience = subscribersOfKey[Int(event.key)]
            guard audience > 0, all.receivedBy >= audience else { return }
            complete += 1
            ours.record(UInt64(all.lastNs) * SubscriberStats.lastUnitNs)
            kernel.record(UInt64(all.lastKernelNs) * SubscriberStats.lastUnitNs)
        }
        return (measured, complete)
    }
}

/// The arguments of a subscriber thread.
private struct SubscriberThread: Sendable {
    let plan: SubscriberLoop.Plan
    let peer: Peer
    let log: EventLog?
    let request: SubscribeRequest
    let cpu: Int?
    let status: ThreadStatus<SubscriberStats>
    let control: RunControl

    func run() {
        do throws(SystemError) {
            if let cpu { try Thread.pin(cpu: cpu) }
            var loop = try SubscriberLoop.make(
                plan: plan, peer: peer, log: log, subscription: request, status: status,
                control: control)
            try loop.connect()
            status.stats = loop.stats
            control.ready.add(1, ordering: .releasing)
            if let startNs = control.waitForStart() { loop.run(startNs: startNs) }
            status.stats = loop.stats
        } catch {
            status.stats.failure = "\(error)"
            control.ready.add(1, ordering: .releasing)
        }
        // Without writers, the main thread waits for the subscribers to finish instead.
        if plan.writers == 0 {
            control.sendersDone.add(1, ordering: .releasing)
        }
    }
}
