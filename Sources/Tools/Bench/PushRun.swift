import Glibc
import Machine
import Synchronization

/// Runs `push`, `busy`, `drops` and `hold`. All open subscriber streams, and all
/// but `hold` write.
struct PushRun {
    let settings: Settings
    let peer: Peer
    let factory: DriverFactory
    let headers: [String]

    static let pollUs: UInt32 = 2_000

    /// `whenOpen` runs between opening the streams and the first write.
    func run(whenOpen: () -> Void = {}) throws(RunError) -> Report {
        let isPush = settings.publishes
        let before = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
        let log = isPush ? EventLog(run: runNumber, keys: settings.keys) : nil
        let control = RunControl()
        var subscribers = try openStreams(log: log, control: control)
        let held = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
        var report = Report(
            command: settings.command.rawValue, target: settings.shownTarget,
            label: settings.label)
        report.conditions = conditions
        if let refusal = refusalText(for: subscribers.merged()) { report.refusals.append(refusal) }
        if let preset = settings.preset, !preset.wasRun {
            report.cautions.append(
                "--peer \(preset.rawValue) follows that server's documentation; we have not run it")
        }
        whenOpen()
        let idle =
            isPush
            ? try publishEvents(
                to: &subscribers, log: log, control: control, before: before, into: &report)
            : holdStreams(of: &subscribers, control: control, before: before, into: &report)
        guard settings.command != .busy else { return report }
        let connected = subscribers.merged().connected
        report.addIdleMemoryPerStream(held: idle, before: before, subscribers: connected)
        report.addOpeningMemoryPerStream(opened: held, before: before, subscribers: connected)
        return report
    }

    /// Starts the subscriber threads, and returns when their streams are open.
    func openStreams(log: EventLog?, control: RunControl) throws(RunError) -> SubscriberThreads {
        var subscribers: SubscriberThreads
        do throws(SystemError) {
            subscribers = try SubscriberThreads.start(
                plans: makeThreadPlans(), peer: peer, log: log, request: subscription,
                cpus: settings.cpus, control: control)
        } catch {
            throw RunError("\(error)")
        }
        var progress = Progress(settings)
        while control.ready.load(ordering: .acquiring) < settings.threads {
            progress.show(
                "opening", done: subscribers.progress, of: settings.subscribers, unit: "subscribers"
            )
            usleep(Self.pollUs)
        }
        progress.clear()
        if let failure = subscribers.failure {
            control.startNs.store(.max, ordering: .releasing)
            subscribers.join()
            throw RunError(failure)
        }
        guard subscribers.connectedSoFar > 0 else {
            control.startNs.store(.max, ordering: .releasing)
            subscribers.join()
            throw RunError(refusalText(for: subscribers.merged()) ?? "no subscriber has connected")
        }
        return subscribers
    }

    /// Says why streams are missing after the opening; nil if the server has accepted them all.
    private func refusalText(for received: SubscriberStats) -> String? {
        let missing = UInt64(settings.subscribers) - received.connected
        if received.closedAtOnce > 0 {
            // Browsers would not come back after another status.
            let reason = Array(
                "closed at once, as when a node is full or its --rate is exceeded".utf8)
            return Refusal(status: Int(subscription.status), body: reason).text(
                count: received.closedAtOnce, of: "subscriber")
        }
        guard missing > 0, !Interrupt.wasReceived else { return nil }
        if let refusal = received.refusal { return refusal.text(count: missing, of: "subscriber") }
        // HTTP/2's statuses are not decoded, so one more request asks for the reason.
        let reply = try? HTTPExchange.perform(
            "GET", settings.effectiveSubscribePath, headers: headers, peer: peer,
            host: settings.target, timeoutSeconds: 5, isStream: true)
        if let reply, reply.status >= 300 {
            return reply.refusal.text(count: missing, of: "subscriber")
        }
        return "\(TextFormat.counted(Double(missing), "subscriber")) could not connect"
    }

    /// Writes the events. Returns the server's resource usage after the warm-up.
    private func publishEvents(
        to subscribers: inout SubscriberThreads, log: EventLog?, control: RunControl,
        before: ServerStats, into report: inout Report
    ) throws(RunError) -> ServerStats {
        var writing = settings
        writing.port = settings.publishPort ?? settings.port
        let texts = RequestTexts(settings: writing, headers: headers, isStamped: true)
        let run = RequestRun(
            settings: writing, peer: peer.with(port: writing.port), factory: factory,
            headers: headers)
        let plans = (0..<settings.writers).map { thread in
            var plan = run.makePlan(thread: thread)
            plan.threads = settings.writers
            plan.pacingThreads = settings.isFlood ? nil : settings.threads
            plan.connections = RequestRun.share(
                of: settings.connections, forThread: thread, among: settings.writers)
            return plan
        }
        control.ready.store(0, ordering: .releasing)
        var senders = try run.startSenders(plans, texts: texts, events: log, control: control)
        if let failure = senders.failure {
            control.startNs.store(.max, ordering: .releasing)
            senders.join()
            subscribers.join()
            throw RunError(failure)
        }
        var monitor = RunMonitor(settings: settings, peer: peer)
        monitor.run(control, threads: settings.writers) { subscribers.progress }
        senders.join()
        subscribers.join()
        if let failure = senders.failure { throw RunError(failure) }
        let sent = senders.merged()
        let received = subscribers.merged()
        report.addDeliveryMetrics(received, log: log, subscribers: subscribers, settings: settings)
        report.add(sent, settings: settings)
        // A busy topic's events may be long in flight, so its time is divided by what arrived in
        // it.
        let done = settings.command == .busy ? monitor.done : received.deliveries
        let seconds =
            settings.command == .busy ? monitor.seconds : Double(settings.durationMs) / 1000
        report.add(
            "delivery_rate", Double(done) / max(seconds, 0.001), unit: .perSecond,
            note: "deliveries")
        report.addServerUsage(from: monitor, before: before, each: (done, "a delivery"))
        report.addGeneratorMetrics(of: senders, stats: sent)
        report.addSubscriberThreadMetrics(received, busiest: subscribers.busiest)
        report.addEnvironment(monitor, settings: settings)
        if let log, log.count + settings.pipeline >= EventLog.eventsMax {
            report.cautions.append(
                "only \(EventLog.eventsMax) events can be followed: shorten the run")
        }
        return monitor.first
    }

    /// Holds the streams open. Returns the server's resource usage after they have idled through
    /// the warm-up.
    private func holdStreams(
        of subscribers: inout SubscriberThreads, control: RunControl,
        before: ServerStats, into report: inout Report
    ) -> ServerStats {
        var monitor = RunMonitor(settings: settings, peer: peer)
        monitor.run(control, threads: settings.threads) { subscribers.progress }
        subscribers.join()
        let received = subscribers.merged()
        report.add("seconds", monitor.seconds, unit: .seconds, note: "measured")
        report.addStreamMetrics(received, requested: settings.subscribers)
        report.addServerUsage(from: monitor, before: before, each: (0, ""))
        report.addSubscriberThreadMetrics(received, busiest: subscribers.busiest)
        report.addEnvironment(monitor, settings: settings)
        return monitor.first
    }

    // MARK: Plans

    private func makeThreadPlans() -> [SubscriberLoop.Plan] {
        (0..<settings.threads).map { thread in
            var plan = SubscriberLoop.Plan()
            plan.thread = thread
            plan.threads = settings.threads
            plan.subscribers = RequestRun.share(
                of: settings.subscribers, forThread: thread, among: settings.threads)
            plan.keys = settings.keys
            plan.warmupNs = UInt64(settings.warmupMs) * 1_000_000
            plan.durationNs = UInt64(settings.durationMs) * 1_000_000
            plan.drainNs = UInt64(settings.drainMs) * 1_000_000
            plan.staleNs = UInt64(settings.staleMs) * 1_000_000
            plan.writers = settings.publishes ? settings.writers : 0
            plan.isWebSocket = settings.isWebSocket
            plan.isBusy = settings.command == .busy
            plan.isFlooded = settings.isFlood
            plan.stoppedFrom = settings.subscribers - settings.stopped
            plan.http2Streams = settings.http2Streams
            plan.receivesMessages = settings.sendsMessages
            plan.followsLog = settings.followsLog
            plan.outageNs = settings.command == .drops ? UInt64(settings.outageMs) * 1_000_000 : 0
            plan.isStorm = settings.command == .storm
            return plan
        }
    }

    private var subscription: SubscribeRequest {
        SubscribeRequest(
            path: settings.effectiveSubscribePath,
            host: settings.target, headers: headers, isWebSocket: settings.isWebSocket,
            isHTTP2: settings.http2Streams != nil, usesTLS: settings.usesTLS)
    }

    /// Distinguishes this run's events from those of the previous run; it need not be secret.
    private var runNumber: UInt32 {
        UInt32(truncatingIfNeeded: WallClock.nowNs() >> 20) ^ UInt32(bitPattern: getpid())
    }

    var conditions: [String] {
        var parts = ["\(settings.subscribers) subscribers", "\(settings.threads) threads"]
        if let preset = settings.preset { parts.insert(preset.rawValue, at: 0) }
        if settings.isWebSocket { parts.append("WebSocket") }
        if let streams = settings.http2Streams { parts.append("HTTP/2, \(streams) on a socket") }
        if settings.usesTLS { parts.append("TLS") }
        if settings.followsLog { parts.append("logs") }
        if settings.sendsMessages { parts.append("messages") }
        if settings.command == .drops {
            parts.append(
                "outages of \(TextFormat.decimal(Double(settings.outageMs) / 1000, digits: 1)) s")
        }
        if settings.stopped > 0 { parts.append("\(settings.stopped) of them stop reading") }
        if settings.sources > 1 { parts.append("\(settings.sources) source addresses") }
        if settings.command == .busy {
            parts.append(
                "\(settings.connections * settings.pipeline) writes of \(settings.size) B in flight"
            )
            parts.append(settings.isFlood ? "flood" : "paced")
        } else if settings.publishes {
            parts.append(
                "\(TextFormat.decimal(settings.rate ?? 0, digits: 1)) events/s (\(settings.arrivals.rawValue)) "
                    + "over \(settings.connections) connections of \(settings.writers) threads")
            parts.append("\(settings.keys) keys (\(settings.distribution.rawValue))")
            parts.append("values of \(settings.size) B")
        }
        guard settings.command != .storm else { return parts }
        parts.append(
            "\(TextFormat.decimal(Double(settings.durationMs) / 1000, digits: 1)) s after "
                + "\(TextFormat.decimal(Double(settings.warmupMs) / 1000, digits: 1)) s of warm-up")
        return parts
    }
}
