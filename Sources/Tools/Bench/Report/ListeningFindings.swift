/// Adds the listeners' figures to a report.
extension Report {
    static let readDelayAdvice =
        "the times \"by the kernel\" measure the server, and the others include the generator"
    private static let readDelayNsMax: UInt64 = 1_000_000
    private static let readDelayShareMax = 0.2

    mutating func add(
        _ heard: ListenerStats, log: EventLog?, listeners: borrowing Listeners, settings: Settings
    ) {
        add(Latency("delivery", heard.delivery))
        add(Latency("by the kernel", heard.kernelDelivery))
        add(Latency("behind", heard.behind))
        var audience = [UInt32](repeating: 0, count: settings.keys)
        for listener in 0..<(settings.listeners - settings.stopped) {
            audience[listener % settings.keys] += 1
        }
        var ours = Histogram()
        var kernel = Histogram()
        var counts: (measured: UInt64, complete: UInt64) = (0, 0)
        if let log {
            counts = listeners.lastListeners(
                log, listenersOfKey: audience, fromNs: heard.startNs,
                untilNs: heard.startNs + UInt64(settings.durationMs) * 1_000_000, ours: &ours,
                kernel: &kernel)
        }
        add("events", counts.measured, "accepted by the server in the measured time")
        // On a busy topic only one listener's events are timed.
        if settings.command != .busy {
            add(Latency("last listener", ours))
            add(Latency("by the kernel, last", kernel))
            add("events_heard_by_all", counts.complete, "of those")
        }
        let seconds = Double(settings.durationMs) / 1000
        add("deliveries", heard.deliveries, "distinct events received by all listeners")
        add(
            "bytes_in", Double(heard.bytesIn) / (seconds + Double(settings.warmupMs) / 1000),
            .bytes, "a second, warm-up included")
        let owed = heard.deliveries + heard.missed + heard.conflated
        if owed > 0 {
            let share = Double(heard.deliveries) / Double(owed) * 100
            add("arrived", share, .share, "of the expected events")
        }
        add("missed", heard.missed, "events that a listener missed without notice")
        add("duplicates", heard.duplicates, "events received twice")
        add("out_of_order", heard.outOfOrder, "events received out of order")
        add("stale", heard.stale, "events received later than --stale")
        add("behind_at_end", heard.behindAtEnd, "listeners not at the newest state in the end")
        addStopped(heard.stopped)
        addStreams(heard, asked: settings.listeners)
    }

    private mutating func addStopped(_ stopped: ListenerStats.Stopped) {
        guard stopped.listeners > 0 else { return }
        add("stopped.listeners", stopped.listeners, "that read nothing while events were written")
        add("stopped.told", stopped.told, "of them were told lagged")
        add("stopped.behind_at_end", stopped.behindAtEnd, "of them did not end at the newest state")
        add("stopped.deliveries", stopped.deliveries, "distinct events that they received")
        add("stopped.conflated", stopped.conflated, "events skipped with notice")
        add("stopped.missed", stopped.missed, "events skipped without notice")
        add("stopped.duplicates", stopped.duplicates, "")
        add("stopped.out_of_order", stopped.outOfOrder, "")
    }

    mutating func addStreams(_ heard: ListenerStats, asked: Int) {
        add("streams", heard.connected, "opened, of \(asked)")
        add("streams_at_end", heard.openAtEnd, "still open, or open again")
        add(
            "connect_seconds", Double(heard.connectNs) / 1e9, .seconds,
            "to open all of them, with response headers")
        let rest: [(String, UInt64, String)] = [
            ("outages", heard.outages, "times that a listener lost its network"),
            ("initial", heard.initial, "initial events with the current state"),
            ("foreign", heard.foreign, "events without a stamp of this run"),
            ("conflated", heard.conflated, "events that the stream reported as skipped"),
            ("lagged", heard.lagged, "events named lagged"),
            ("skipped_said", heard.skippedSaid, "events skipped, according to those"),
            ("resets", heard.resets, "events named reset"),
            ("byes", heard.byes, "events named bye"),
            ("comments", heard.comments, "heartbeats, by comment or ping"),
            ("refused", heard.refused, "streams answered with another status"),
            ("stream_connect_failures", heard.connectFailures, "streams that did not connect"),
            ("stream_disconnects", heard.disconnects, "streams closed by the server"),
            ("reconnects", heard.reconnects, "streams reopened"),
            ("resumed", heard.resumed, "of them resumed from their last event id"),
            ("stream_violations", heard.violations, "malformed replies"),
        ]
        for (name, count, says) in rest where count > 0 { add(name, count, says) }
        if heard.connected < UInt64(asked) {
            cautions.append("only \(heard.connected) of \(asked) streams were opened")
        }
    }

    mutating func addListening(_ heard: ListenerStats, busiest: (running: Double, waiting: Double))
    {
        addProcessor(of: "listening", busiest: busiest)
        add(Latency("own read delay", heard.readDelay))
        let delay = heard.readDelay.percentile(0.99)
        let whole = heard.delivery.percentile(0.99)
        if command != "busy", delay > Self.readDelayNsMax,
            Double(delay) > Double(whole) * Self.readDelayShareMax
        {
            cautions.append(
                "1 % of events waited \(Cells.time(Double(delay))) or more in the kernel before "
                    + "they were read: " + Self.readDelayAdvice)
        }
    }

    /// Adds the server's cost per stream, from its usage before the first and after the last was
    /// opened.
    mutating func add(held: ServerStats, before: ServerStats, listeners: UInt64) {
        guard listeners > 0 else { return }
        let parts: [(String, UInt64?, UInt64?, String)] = [
            (
                "server.own_a_stream", held.ownMemory, before.ownMemory,
                "of the process's own memory"
            ),
            (
                "server.rss_a_stream", held.rss, before.rss,
                "of the process, with the code that was read in meanwhile"
            ),
            (
                "server.group_a_stream", held.groupCharge, before.groupCharge,
                "charged to its control group, sockets included"
            ),
            (
                "server.kernel_a_stream", held.groupKernelMemory, before.groupKernelMemory,
                "of kernel memory in its cgroup"
            ),
            (
                "machine.kernel_a_stream", held.machineKernelMemory, before.machineKernelMemory,
                "of kernel memory on the machine, for both ends"
            ),
        ]
        for (name, after, first, says) in parts {
            addShare(name, after, first, listeners, says)
        }
    }

    /// Adds the memory per stream right after opening. A burst of connections takes memory that is
    /// not needed once they idle.
    mutating func add(opened: ServerStats, before: ServerStats, listeners: UInt64) {
        addShare(
            "server.opening_a_stream", opened.ownMemory, before.ownMemory, listeners,
            "of the process's own memory, when the last one was opened")
    }

    private mutating func addShare(
        _ name: String, _ after: UInt64?, _ before: UInt64?, _ listeners: UInt64, _ says: String
    ) {
        guard listeners > 0, let after, let before else { return }
        add(name, (Double(after) - Double(before)) / Double(listeners), .bytes, says)
    }
}
