import Machine
import Synchronization

/// Starts the listening threads and collects their figures.
typealias Listeners = LoadThreads<ListenerStats>

extension Listeners {
    static func start(
        plans: [ListenerLoop.Plan], peer: Peer, log: EventLog?, request: SubscriptionText,
        cpus: [Int], control: RunControl
    ) throws(SystemError) -> Listeners {
        var listeners = Listeners(count: plans.count)
        for (place, plan) in plans.enumerated() {
            let start = ListenerStart(
                plan: plan, peer: peer, log: log, request: request,
                cpu: cpus.isEmpty ? nil : cpus[place % cpus.count],
                status: listeners.statuses[place], control: control)
            listeners.threads.append(
                try ThreadHandle(name: "listener \(place)") { start.run() })
        }
        return listeners
    }

    /// Streams answered with 200, once all threads are ready.
    var connectedSoFar: UInt64 {
        stats.reduce(0) { $0 + $1.connected }
    }

    /// Records the latency of the slowest listener, for each measured event that all listeners
    /// received.
    func lastListeners(
        _ log: EventLog, listenersOfKey: [UInt32], fromNs: UInt64, untilNs: UInt64,
        ours: inout Histogram, kernel: inout Histogram
    ) -> (measured: UInt64, complete: UInt64) {
        let threads = stats.map { $0.events }
        var measured: UInt64 = 0
        var complete: UInt64 = 0
        log.forEachAcknowledged(fromNs: fromNs, untilNs: untilNs) { number, event in
            var all = ListenerStats.Reception()
            for thread in threads where number < thread.count { all.merge(thread[number]) }
            measured += 1
            let audience = listenersOfKey[Int(event.key)]
            guard audience > 0, all.heardBy >= audience else { return }
            complete += 1
            ours.record(UInt64(all.lastNs) * ListenerStats.lastUnitNs)
            kernel.record(UInt64(all.lastKernelNs) * ListenerStats.lastUnitNs)
        }
        return (measured, complete)
    }
}

/// The arguments of a listening thread.
private struct ListenerStart: Sendable {
    let plan: ListenerLoop.Plan
    let peer: Peer
    let log: EventLog?
    let request: SubscriptionText
    let cpu: Int?
    let status: ThreadStatus<ListenerStats>
    let control: RunControl

    func run() {
        do throws(SystemError) {
            if let cpu { try Thread.pin(cpu: cpu) }
            var loop = try ListenerLoop.make(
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
        // Without writers, the main thread waits for the listeners to finish instead.
        if plan.writers == 0 {
            control.sendersDone.add(1, ordering: .releasing)
        }
    }
}
