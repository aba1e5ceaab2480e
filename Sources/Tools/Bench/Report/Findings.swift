/// Turns counters into a report, and warns when the figures are unreliable.
extension Report {
    static let onlyFailures =
        "no request succeeded: these results measure failures; --verbose lists the statuses"

    /// A generator thread that is this busy may have been the bottleneck.
    static let busyShareMax = 0.9
    /// The tolerated lateness of the generator. Smaller delays are scheduler noise on any machine.
    private static let latenessNsMax: UInt64 = 1_000_000
    private static let latenessShareMax = 0.2
    private static let strangersShareMax = 0.1

    mutating func add(_ stats: ThreadStats, settings: Settings) {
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
        add("seconds", seconds, .seconds, "measured")
        add(
            "\(prefix)rate", seconds > 0 ? Double(stats.replied) / seconds : 0, .perSecond,
            "replies in the measured time")
        if let rate = settings.rate {
            add("\(prefix)rate_asked", rate, .perSecond, "meant to be sent")
        }
        add("\(prefix)requests", stats.intended, "requests scheduled in that time")
        let digits = ["", "1xx", "2xx", "3xx", "4xx", "5xx"]
        for digit in [2, 3, 4, 5] where digit == 2 || stats.statuses[digit] > 0 {
            let says =
                settings.command != .resp
                ? "" : digit == 2 ? "successful replies" : "error replies"
            add("\(prefix)replies_\(digits[digit])", stats.statuses[digit], says)
        }
        let troubles: [(String, UInt64, String)] = [
            ("absent", stats.absent, "replies for missing keys"),
            ("timed_out", stats.timedOut, "requests without a reply within --timeout"),
            ("lost", stats.lost, "requests whose connection ended first"),
            ("unfinished", stats.unfinished, "requests without a reply at the end"),
            ("disconnects", stats.disconnects, "connections closed by the server"),
            ("closed_after_reply", stats.closedAfterReply, "replies with Connection: close"),
            ("connect_failures", stats.connectFailures, "connections that failed to open"),
            ("violations", stats.violations, "malformed replies"),
        ]
        for (name, count, says) in troubles where count > 0 {
            add(prefix + name, count, says)
        }
        if stats.statuses[2] == 0 {
            cautions.append(Self.onlyFailures)
        } else if stats.absent > stats.replied / 2 {
            cautions.append("most keys were absent; --fill writes them first")
        }
        if isPush { return }
        add("bytes_in", seconds > 0 ? Double(stats.bytesIn) / seconds : 0, .bytes, "a second")
    }

    mutating func add(
        server watch: Watch, before: ServerStats, each: (count: UInt64, says: String)
    ) {
        let last = watch.last
        let first = watch.first
        if let user = last.userNs, let user0 = first.userNs, let system = last.systemNs,
            let system0 = first.systemNs, watch.seconds > 0
        {
            let userUs = Double(user &- user0) / 1000
            let systemUs = Double(system &- system0) / 1000
            let share = (userUs + systemUs) / 1e6 / watch.seconds * 100
            add("server.cpu", share, .percent, "of one processor")
            if each.count > 0 {
                add("server.cpu_user", userUs / Double(each.count), .us, each.says)
                add("server.cpu_system", systemUs / Double(each.count), .us, each.says)
            }
        }
        if let rss = last.rss { add("server.rss", Double(rss), .bytes, "at the end") }
        if let rss = last.rss, let rss0 = first.rss {
            add("server.rss_grown", Double(rss) - Double(rss0), .bytes, "in the measured time")
        }
        if let own = last.ownMemory, let half = watch.middle?.ownMemory {
            add(
                "server.own_grown", Double(own) - Double(half), .bytes,
                "the process's own, in the second half")
        }
        if let most = last.rssMax { add("server.rss_max", Double(most), .bytes, "ever") }
        if let group = last.groupMemory {
            add("server.group_memory", Double(group), .bytes, "charged to its control group")
        }
        if let kernel = last.groupKernelMemory {
            add("server.kernel_memory", Double(kernel), .bytes, "of which kernel memory")
        } else if last.rss != nil, let after = last.machineKernelMemory,
            let machine = before.machineKernelMemory
        {
            add(
                "machine.kernel_memory", Double(after) - Double(machine), .bytes,
                "more than before connecting, for both ends and other processes")
        }
    }

    mutating func addGenerator(
        _ senders: borrowing Senders, _ stats: ThreadStats, settings: Settings, watch: Watch
    ) {
        let busiest = senders.busiest
        add("generator.cpu", busiest * 100, .percent, "of its busiest thread's processor")
        add(Latency("own lateness", stats.lateness))
        judge(busiest: busiest, stats: stats, isOpen: settings.rate != nil)
        addStrangers(watch)
    }

    /// Checks whether the generator itself was the bottleneck.
    mutating func judge(busiest: Double, stats: ThreadStats, isOpen: Bool) {
        if busiest > Self.busyShareMax {
            var text =
                "the generator used \(Cells.decimals(busiest * 100, 0)) % of a processor and may "
                + "have been the limit"
            if let server = figure("server.cpu") {
                text += " (the server used \(Cells.decimals(server, 0)) %)"
            }
            text += isOpen ? "" : ": the rate is a lower bound"
            cautions.append(text + "; --threads gives it more")
        }
        let late = stats.lateness.percentile(0.99)
        let served = max(stats.reads.percentile(0.99), stats.writes.percentile(0.99))
        if late > Self.latenessNsMax, Double(late) > Double(served) * Self.latenessShareMax {
            cautions.append(
                "the generator was late: 1 % of requests were sent \(Cells.time(Double(late))) or "
                    + "more behind schedule although a connection was free, and the latency "
                    + "includes that delay")
        }
    }

    mutating func addStrangers(_ watch: Watch) {
        guard let strangers = watch.strangersSeconds, watch.seconds > 0 else { return }
        let share = strangers / watch.seconds
        if share > Self.strangersShareMax {
            cautions.append(
                "other processes used \(Cells.decimals(share * 100, 0)) % of a processor: they "
                    + "disturbed the run")
        }
    }
}
