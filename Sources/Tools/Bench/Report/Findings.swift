/// Turns counters into a report, and warns when the metrics are unreliable.
extension Report {
    static let onlyFailures =
        "no request succeeded: these results measure failures; --verbose lists the statuses"

    /// The share of a latency from which the generator's lateness is worth a caution.
    private static let latenessCautionShare = 0.2
    private static let otherProcessesShareMax = 0.1

    mutating func add(_ stats: SenderStats, settings: Settings) {
        let seconds = Double(stats.endNs &- stats.startNs) / 1e9
        if settings.publishes {
            add(Latency("publish", stats.writes))
        } else {
            let isRead = stats.writes.count == 0
            add(Latency(isRead ? "latency" : "read", stats.reads))
            add(Latency(stats.reads.count == 0 ? "latency" : "write", stats.writes))
        }
        if let text = stats.refusedWrites.text(of: "write") { refusals.insert(text, at: 0) }
        if let text = stats.refusedReads.text(of: "read") { refusals.append(text) }
        let isPush = settings.publishes
        let prefix = isPush ? "publish_" : ""
        add("seconds", seconds, unit: .seconds, note: "measured")
        add(
            "\(prefix)rate", seconds > 0 ? Double(stats.replied) / seconds : 0, unit: .perSecond,
            note: "replies in the measured time")
        if let rate = settings.rate {
            add("\(prefix)rate_asked", rate, unit: .perSecond, note: "meant to be sent")
        }
        add("\(prefix)requests", stats.intended, note: "requests scheduled in that time")
        let digits = ["", "1xx", "2xx", "3xx", "4xx", "5xx"]
        for digit in [2, 3, 4, 5] where digit == 2 || stats.statuses[digit] > 0 {
            let note =
                settings.command != .resp
                ? "" : digit == 2 ? "successful replies" : "error replies"
            add("\(prefix)replies_\(digits[digit])", stats.statuses[digit], note: note)
        }
        let errors: [(String, UInt64, String)] = [
            ("absent", stats.absent, "replies for missing keys"),
            ("timed_out", stats.timedOut, "requests without a reply within --timeout"),
            ("lost", stats.lost, "requests whose connection ended first"),
            ("unfinished", stats.unfinished, "requests without a reply at the end"),
            ("disconnects", stats.disconnects, "connections closed by the server"),
            ("closed_after_reply", stats.closedAfterReply, "replies with Connection: close"),
            ("connect_failures", stats.connectFailures, "connections that failed to open"),
            ("violations", stats.violations, "malformed replies"),
        ]
        for (name, count, note) in errors where count > 0 {
            add(prefix + name, count, note: note)
        }
        if stats.statuses[2] == 0 {
            cautions.append(Self.onlyFailures)
        } else if stats.absent > stats.replied / 2 {
            cautions.append("most keys were absent; --fill writes them first")
        }
        if isPush { return }
        add(
            "bytes_in", seconds > 0 ? Double(stats.bytesIn) / seconds : 0, unit: .bytes,
            note: "a second")
    }

    mutating func addServerUsage(
        from monitor: RunMonitor, before: ServerStats, each: (count: UInt64, note: String)
    ) {
        let last = monitor.last
        let first = monitor.first
        if let user = last.userNs, let user0 = first.userNs, let system = last.systemNs,
            let system0 = first.systemNs, monitor.seconds > 0
        {
            let userUs = Double(user &- user0) / 1000
            let systemUs = Double(system &- system0) / 1000
            let share = (userUs + systemUs) / 1e6 / monitor.seconds * 100
            add("server.cpu", share, unit: .percent, note: "of one processor")
            if each.count > 0 {
                add("server.cpu_user", userUs / Double(each.count), unit: .us, note: each.note)
                add("server.cpu_system", systemUs / Double(each.count), unit: .us, note: each.note)
            }
        }
        if let rss = last.rss { add("server.rss", Double(rss), unit: .bytes, note: "at the end") }
        if let rss = last.rss, let rss0 = first.rss {
            add(
                "server.rss_grown", Double(rss) - Double(rss0), unit: .bytes,
                note: "in the measured time")
        }
        if let own = last.ownMemory, let half = monitor.middle?.ownMemory {
            add(
                "server.own_grown", Double(own) - Double(half), unit: .bytes,
                note: "the process's own, in the second half")
        }
        if let peak = last.rssMax {
            add("server.rss_max", Double(peak), unit: .bytes, note: "ever")
        }
        if let group = last.groupMemory {
            add(
                "server.group_memory", Double(group), unit: .bytes,
                note: "charged to its control group")
        }
        if let kernel = last.groupKernelMemory {
            add(
                "server.kernel_memory", Double(kernel), unit: .bytes, note: "of which kernel memory"
            )
        } else if last.rss != nil, let after = last.machineKernelMemory,
            let machine = before.machineKernelMemory
        {
            add(
                "machine.kernel_memory", Double(after) - Double(machine), unit: .bytes,
                note: "more than before connecting, for both ends and other processes")
        }
    }

    mutating func addGeneratorMetrics(of senders: borrowing SenderThreads, stats: SenderStats) {
        addCPUUsage(of: "generator", busiest: senders.busiest)
        add(Latency("own lateness", stats.lateness))
        if stats.connectionWait.maximum > 0 {
            add(Latency("connection wait", stats.connectionWait))
            add(Latency("from the send", stats.fromSend))
        }
        if stats.retransmissions > 0 {
            add(
                "retransmissions", stats.retransmissions,
                note: "packets of requests that TCP sent again")
        }
    }

    mutating func addCPUUsage(of group: String, busiest: (running: Double, waiting: Double)) {
        add(
            "\(group).cpu", busiest.running * 100, unit: .percent,
            note: "of its busiest thread's processor")
        add(
            "\(group).cpu_wait", busiest.waiting * 100, unit: .percent,
            note: "of the time, that thread waited for a processor")
    }

    /// Adds what else took part in the metrics: the network, other processes and the generator. It
    /// comes last, because it reads the other metrics.
    mutating func addEnvironment(_ monitor: RunMonitor, settings: Settings) {
        counters = monitor.counters
        load = settings.loadDescription
        if let handshakes = monitor.handshakes {
            add(Latency("handshake", handshakes.times))
            add("handshakes_lost", handshakes.lost, note: "TCP handshakes without an answer in 1 s")
        }
        bottlenecks = Bottleneck.findAll(in: self, settings: settings)
        if bottlenecks.isEmpty {
            overloadWaitNs = Bottleneck.connectionWaitNs(in: self, settings: settings)
        }
        network = settings.network
        // The queue of a full link would excuse any server.
        if let handshakes = latency("handshake"), !bottlenecks.contains(.link) {
            let requests = max(metricOrZero("requests") + metricOrZero("publish_requests"), 1)
            network = network?.adjusted(
                forHandshakes: handshakes,
                retransmittedShare: metricOrZero("retransmissions") / requests)
        }
        if let network {
            add("network.round_trip", network.roundTripNs / 1e6, unit: .ms, note: "the median")
            add(
                "network.jitter", network.jitterNs / 1e6, unit: .ms,
                note: "from its median to its p99")
        }
        if let idle = settings.network {
            addNetworkCautions(about: idle, crossesLink: settings.crossesLink)
        }
        addLatenessCaution()
        addOtherProcessesCaution(monitor)
    }

    /// The idle round trip is measured with requests, so a server may have had a part in it.
    private mutating func addNetworkCautions(about idle: Network, crossesLink: Bool) {
        if !crossesLink {
            cautions.append(
                "the target is on this machine; unless it is a tunnel or a proxy, the round trip is "
                    + "the server's own time")
        }
        if let share = idle.pausedShare {
            cautions.append(
                "even without load, the server answered in bursts and was silent for "
                    + "\(TextFormat.decimal(share * 100, digits: 0)) % of the time; that does not count as jitter"
            )
        }
        if let handshakeNs = latency("handshake")?.percentile(0.5),
            idle.extendsBeyondHandshake(ofNs: handshakeNs)
        {
            cautions.append(
                "a TCP handshake takes only \(TextFormat.duration(ns: handshakeNs)) of the round trip; the rest "
                    + "lies behind a proxy or in the server, and counts as the network's")
        }
    }

    private mutating func addLatenessCaution() {
        guard bottlenecks.isEmpty, let lateNs = latency("own lateness")?.percentile(0.99),
            let wholeNs = latencies.first?.percentile(0.99),
            lateNs > Bottleneck.noiseNs, lateNs > wholeNs * Self.latenessCautionShare
        else { return }
        cautions.append(
            "the generator was late: 1 % of requests were sent \(TextFormat.compactDuration(ns: lateNs)) or more "
                + "behind schedule although a connection was free, and the latency includes that "
                + "delay")
    }

    private mutating func addOtherProcessesCaution(_ monitor: RunMonitor) {
        guard let otherSeconds = monitor.otherProcessesSeconds, monitor.seconds > 0 else { return }
        let share = otherSeconds / monitor.seconds
        if share > Self.otherProcessesShareMax {
            cautions.append(
                "other processes used \(TextFormat.decimal(share * 100, digits: 0)) % of a processor: they "
                    + "disturbed the run")
        }
    }
}
