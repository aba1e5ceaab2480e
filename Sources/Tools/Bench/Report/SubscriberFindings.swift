/// Adds the subscribers' metrics to a report.
extension Report {
    static let readDelayAdvice =
        "the times \"by the kernel\" measure the server, and the others include the generator"
    private static let readDelayNsMax: UInt64 = 1_000_000
    private static let readDelayShareMax = 0.2

    mutating func addDeliveryMetrics(
        _ received: SubscriberStats, log: EventLog?, subscribers: borrowing SubscriberThreads,
        settings: Settings
    ) {
        add(Latency("delivery", received.delivery))
        add(Latency("by the kernel", received.kernelDelivery))
        add(Latency("behind", received.staleness))
        var audience = [UInt32](repeating: 0, count: settings.keys)
        for subscriber in 0..<(settings.subscribers - settings.stopped) {
            audience[subscriber % settings.keys] += 1
        }
        var ours = Histogram()
        var kernel = Histogram()
        var counts: (measured: UInt64, complete: UInt64) = (0, 0)
        if let log {
            counts = subscribers.recordSlowestDeliveries(
                log, subscribersOfKey: audience, fromNs: received.startNs,
                untilNs: received.startNs + UInt64(settings.durationMs) * 1_000_000, ours: &ours,
                kernel: &kernel)
        }
        add("events", counts.measured, note: "accepted by the server in the measured time")
        // On a busy topic only one subscriber's events are timed.
        if settings.command != .busy {
            add(Latency("last subscriber", ours))
            add(Latency("by the kernel, last", kernel))
            add("events_heard_by_all", counts.complete, note: "of those")
        }
        let seconds = Double(settings.durationMs) / 1000
        add("deliveries", received.deliveries, note: "distinct events received by all subscribers")
        add(
            "bytes_in", Double(received.bytesIn) / (seconds + Double(settings.warmupMs) / 1000),
            unit: .bytes, note: "a second, warm-up included")
        let expected = received.deliveries + received.missed + received.conflated
        if expected > 0 {
            let share = Double(received.deliveries) / Double(expected) * 100
            add("arrived", share, unit: .share, note: "of the expected events")
        }
        add("missed", received.missed, note: "events that a subscriber missed without notice")
        add("duplicates", received.duplicates, note: "events received twice")
        add("out_of_order", received.outOfOrder, note: "events received out of order")
        add("stale", received.stale, note: "events received later than --stale")
        add(
            "behind_at_end", received.behindAtEnd,
            note: "subscribers not at the newest state in the end")
        addStoppedSubscribers(received.stopped)
        addStreamMetrics(received, requested: settings.subscribers)
    }

    private mutating func addStoppedSubscribers(_ stopped: SubscriberStats.Stopped) {
        guard stopped.subscribers > 0 else { return }
        add(
            "stopped.subscribers", stopped.subscribers,
            note: "that read nothing while events were written")
        add("stopped.told", stopped.notified, note: "of them were told lagged")
        add(
            "stopped.behind_at_end", stopped.behindAtEnd,
            note: "of them did not end at the newest state")
        add("stopped.deliveries", stopped.deliveries, note: "distinct events that they received")
        add("stopped.conflated", stopped.conflated, note: "events skipped with notice")
        add("stopped.missed", stopped.missed, note: "events skipped without notice")
        add("stopped.duplicates", stopped.duplicates, note: "")
        add("stopped.out_of_order", stopped.outOfOrder, note: "")
    }

    mutating func addStreamMetrics(_ received: SubscriberStats, requested: Int) {
        add("subscribers", received.connected, note: "connected, of \(requested)")
        add("subscribers_at_end", received.openAtEnd, note: "still connected, or connected again")
        add(
            "connect_seconds", Double(received.connectNs) / 1e9, unit: .seconds,
            note: "to open all of them, with response headers")
        let rest: [(String, UInt64, String)] = [
            ("outages", received.outages, "times that a subscriber lost its network"),
            ("initial", received.initial, "initial events with the current state"),
            ("foreign", received.foreign, "events without a stamp of this run"),
            ("conflated", received.conflated, "events that the stream reported as skipped"),
            ("lagged", received.lagged, "events named lagged"),
            ("skipped_said", received.skippedReported, "events skipped, according to those"),
            ("resets", received.resets, "events named reset"),
            ("byes", received.byes, "events named bye"),
            ("comments", received.comments, "heartbeats, by comment or ping"),
            ("refused", received.refused, "subscribers answered with another status"),
            (
                "subscriber_connect_failures", received.connectFailures,
                "subscribers that did not connect"
            ),
            (
                "subscriber_disconnects", received.disconnects,
                "subscribers disconnected by the server"
            ),
            ("reconnects", received.reconnects, "subscribers that reconnected"),
            ("resumed", received.resumed, "of them resumed from their last event id"),
            ("subscriber_violations", received.violations, "malformed replies"),
        ]
        for (name, count, note) in rest where count > 0 { add(name, count, note: note) }
        if received.connected < UInt64(requested) {
            cautions.append("only \(received.connected) of \(requested) subscribers connected")
        }
    }

    mutating func addSubscriberThreadMetrics(
        _ received: SubscriberStats, busiest: (running: Double, waiting: Double)
    ) {
        addCPUUsage(of: "subscribing", busiest: busiest)
        add(Latency("own read delay", received.readDelay))
        let delay = received.readDelay.percentile(0.99)
        let whole = received.delivery.percentile(0.99)
        if command != "busy", delay > Self.readDelayNsMax,
            Double(delay) > Double(whole) * Self.readDelayShareMax
        {
            cautions.append(
                "1 % of events waited \(TextFormat.compactDuration(ns: Double(delay))) or more in the kernel before "
                    + "they were read: " + Self.readDelayAdvice)
        }
    }

    /// Adds the server's cost per stream, from its usage before the first and after the last was
    /// opened.
    mutating func addIdleMemoryPerStream(
        held: ServerStats, before: ServerStats, subscribers: UInt64
    ) {
        guard subscribers > 0 else { return }
        let parts: [(String, UInt64?, UInt64?, String)] = [
            (
                "server.own_a_subscriber", held.ownMemory, before.ownMemory,
                "of the process's own memory"
            ),
            (
                "server.rss_a_subscriber", held.rss, before.rss,
                "of the process, with the code that was read in meanwhile"
            ),
            (
                "server.group_a_subscriber", held.groupCharge, before.groupCharge,
                "charged to its control group, sockets included"
            ),
            (
                "server.kernel_a_subscriber", held.groupKernelMemory, before.groupKernelMemory,
                "of kernel memory in its cgroup"
            ),
            (
                "machine.kernel_a_subscriber", held.machineKernelMemory, before.machineKernelMemory,
                "of kernel memory on the machine, for both ends"
            ),
        ]
        for (name, after, first, note) in parts {
            addBytesPerStream(
                name, after: after, before: first, subscribers: subscribers, note: note)
        }
    }

    /// Adds the memory per stream right after opening. A burst of connections takes memory that is
    /// not needed once they idle.
    mutating func addOpeningMemoryPerStream(
        opened: ServerStats, before: ServerStats, subscribers: UInt64
    ) {
        addBytesPerStream(
            "server.opening_a_subscriber", after: opened.ownMemory, before: before.ownMemory,
            subscribers: subscribers,
            note: "of the process's own memory, when the last one was opened")
    }

    private mutating func addBytesPerStream(
        _ name: String, after: UInt64?, before: UInt64?, subscribers: UInt64, note: String
    ) {
        guard subscribers > 0, let after, let before else { return }
        add(name, (Double(after) - Double(before)) / Double(subscribers), unit: .bytes, note: note)
    }
}
