import Glibc
import Machine
import Synchronization

/// Runs `push`, `busy`, `drops` and `hold`. All open listening streams, and all but `hold` write.
struct PushRun {
    let settings: Settings
    let peer: Peer
    let maker: DriverMaker
    let headers: [String]

    static let pollUs: UInt32 = 2_000

    /// `whenOpen` runs between opening the streams and the first write.
    func report(whenOpen: () -> Void = {}) throws(RunError) -> Report {
        let isPush = settings.publishes
        let before = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
        let log = isPush ? EventLog(run: runNumber, keys: settings.keys) : nil
        let control = RunControl()
        var listeners = try open(log, control)
        let held = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
        var report = Report(
            command: settings.command.rawValue, target: settings.shownTarget,
            label: settings.label)
        report.conditions = conditions
        if let refusal = refusal(of: listeners.merged()) { report.refusals.append(refusal) }
        if let preset = settings.preset, !preset.wasRun {
            report.cautions.append(
                "--peer \(preset.rawValue) follows that server's documentation; we have not run it")
        }
        whenOpen()
        let idle =
            isPush
            ? try push(&listeners, log, control, before, &report)
            : hold(&listeners, control, before, &report)
        guard settings.command != .busy else { return report }
        let connected = listeners.merged().connected
        report.add(held: idle, before: before, listeners: connected)
        report.add(opened: held, before: before, listeners: connected)
        return report
    }

    /// Starts the listening threads, and returns when their streams are open.
    func open(_ log: EventLog?, _ control: RunControl) throws(RunError) -> Listeners {
        var listeners: Listeners
        do throws(SystemError) {
            listeners = try Listeners.start(
                plans: plans(), peer: peer, log: log, request: subscription, cpus: settings.cpus,
                control: control)
        } catch {
            throw RunError("\(error)")
        }
        var progress = Progress(settings)
        while control.ready.load(ordering: .acquiring) < settings.threads {
            progress.show("opening", listeners.progress, of: settings.listeners, "streams")
            usleep(Self.pollUs)
        }
        progress.clear()
        if let failure = listeners.failure {
            control.startNs.store(.max, ordering: .releasing)
            listeners.join()
            throw RunError(failure)
        }
        guard listeners.connectedSoFar > 0 else {
            control.startNs.store(.max, ordering: .releasing)
            listeners.join()
            throw RunError(refusal(of: listeners.merged()) ?? "no stream was opened")
        }
        return listeners
    }

    /// Says why streams are missing after the opening; nil if the server has taken them all.
    private func refusal(of heard: ListenerStats) -> String? {
        let missing = UInt64(settings.listeners) - heard.connected
        if heard.closedAtOnce > 0 {
            // Browsers would not come back after another status.
            let why = Array("closed at once, as when a node is full or its --rate is exceeded".utf8)
            return Refusal(status: Int(subscription.status), body: why).text(
                count: heard.closedAtOnce, of: "stream")
        }
        guard missing > 0, !Interrupt.hasCome else { return nil }
        if let refusal = heard.refusal { return refusal.text(count: missing, of: "stream") }
        // HTTP/2's statuses are not decoded, so one more request asks for the reason.
        let reply = try? Exchange.run(
            "GET", settings.listenPath, headers: headers, peer: peer, host: settings.target,
            timeoutSeconds: 5, isStream: true)
        if let reply, reply.status >= 300 {
            return reply.refusal.text(count: missing, of: "stream")
        }
        return "\(Cells.counted(Double(missing), "stream")) could not be opened"
    }

    /// Writes the events. Returns the server's resource usage after the warm-up.
    private func push(
        _ listeners: inout Listeners, _ log: EventLog?, _ control: RunControl,
        _ before: ServerStats, _ report: inout Report
    ) throws(RunError) -> ServerStats {
        var writing = settings
        writing.port = settings.publishPort ?? settings.port
        let texts = RequestTexts(settings: writing, headers: headers, isStamped: true)
        let run = RequestRun(
            settings: writing, peer: peer.with(port: writing.port), maker: maker, headers: headers)
        let plans = (0..<settings.writers).map { thread in
            var plan = run.plan(thread: thread)
            plan.threads = settings.writers
            plan.pacingThreads = settings.isFlood ? nil : settings.threads
            plan.connections = RequestRun.share(settings.connections, thread, settings.writers)
            return plan
        }
        control.ready.store(0, ordering: .releasing)
        var senders = try run.start(plans, texts, log, control)
        if let failure = senders.failure {
            control.startNs.store(.max, ordering: .releasing)
            senders.join()
            listeners.join()
            throw RunError(failure)
        }
        var watch = Watch(settings: settings, peer: peer)
        watch.run(control, threads: settings.writers) { listeners.progress }
        senders.join()
        listeners.join()
        if let failure = senders.failure { throw RunError(failure) }
        let sent = senders.merged()
        let heard = listeners.merged()
        report.add(heard, log: log, listeners: listeners, settings: settings)
        report.add(sent, settings: settings)
        // A busy topic's events may be long under way, so its time is divided by what arrived in it.
        let done = settings.command == .busy ? watch.done : heard.deliveries
        let seconds = settings.command == .busy ? watch.seconds : Double(settings.durationMs) / 1000
        report.add("delivery_rate", Double(done) / max(seconds, 0.001), .perSecond, "deliveries")
        report.add(server: watch, before: before, each: (done, "a delivery"))
        report.addGenerator(senders, sent)
        report.addListening(heard, busiest: listeners.busiest)
        report.addSurroundings(watch, settings: settings)
        if let log, log.count + settings.pipeline >= EventLog.eventsMax {
            report.cautions.append(
                "only \(EventLog.eventsMax) events can be followed: shorten the run")
        }
        return watch.first
    }

    /// Holds the streams open. Returns the server's resource usage after they have idled through
    /// the warm-up.
    private func hold(
        _ listeners: inout Listeners, _ control: RunControl,
        _ before: ServerStats, _ report: inout Report
    ) -> ServerStats {
        var watch = Watch(settings: settings, peer: peer)
        watch.run(control, threads: settings.threads) { listeners.progress }
        listeners.join()
        let heard = listeners.merged()
        report.add("seconds", watch.seconds, .seconds, "measured")
        report.addStreams(heard, asked: settings.listeners)
        report.add(server: watch, before: before, each: (0, ""))
        report.addListening(heard, busiest: listeners.busiest)
        report.addSurroundings(watch, settings: settings)
        return watch.first
    }

    // MARK: Plans

    private func plans() -> [ListenerLoop.Plan] {
        (0..<settings.threads).map { thread in
            var plan = ListenerLoop.Plan()
            plan.thread = thread
            plan.threads = settings.threads
            plan.listeners = RequestRun.share(settings.listeners, thread, settings.threads)
            plan.keys = settings.keys
            plan.warmupNs = UInt64(settings.warmupMs) * 1_000_000
            plan.durationNs = UInt64(settings.durationMs) * 1_000_000
            plan.drainNs = UInt64(settings.drainMs) * 1_000_000
            plan.staleNs = UInt64(settings.staleMs) * 1_000_000
            plan.writers = settings.publishes ? settings.writers : 0
            plan.isWebSocket = settings.isWebSocket
            plan.isBusy = settings.command == .busy
            plan.stoppedFrom = settings.listeners - settings.stopped
            plan.http2Streams = settings.http2Streams
            plan.hearsMessages = settings.sendsMessages
            plan.followsLog = settings.followsLog
            plan.outageNs = settings.command == .drops ? UInt64(settings.outageMs) * 1_000_000 : 0
            plan.isStorm = settings.command == .storm
            return plan
        }
    }

    private var subscription: SubscriptionText {
        SubscriptionText(
            path: settings.listenPath,
            host: settings.target, headers: headers, isWebSocket: settings.isWebSocket,
            isHTTP2: settings.http2Streams != nil, usesTLS: settings.usesTLS)
    }

    /// Distinguishes this run's events from those of the previous run; it need not be secret.
    private var runNumber: UInt32 {
        UInt32(truncatingIfNeeded: WallClock.nowNs() >> 20) ^ UInt32(bitPattern: getpid())
    }

    var conditions: [String] {
        var words = ["\(settings.listeners) listeners", "\(settings.threads) threads"]
        if let preset = settings.preset { words.insert(preset.rawValue, at: 0) }
        if settings.isWebSocket { words.append("WebSocket") }
        if let streams = settings.http2Streams { words.append("HTTP/2, \(streams) on a socket") }
        if settings.usesTLS { words.append("TLS") }
        if settings.followsLog { words.append("logs") }
        if settings.sendsMessages { words.append("messages") }
        if settings.command == .drops {
            words.append("outages of \(Cells.decimals(Double(settings.outageMs) / 1000, 1)) s")
        }
        if settings.stopped > 0 { words.append("\(settings.stopped) of them stop reading") }
        if settings.sources > 1 { words.append("\(settings.sources) source addresses") }
        if settings.command == .busy {
            words.append(
                "\(settings.connections * settings.pipeline) writes of \(settings.size) B in flight"
            )
            words.append(settings.isFlood ? "flood" : "paced")
        } else if settings.publishes {
            words.append(
                "\(Cells.decimals(settings.rate ?? 0, 1)) events/s (\(settings.arrivals.rawValue)) "
                    + "over \(settings.connections) connections of \(settings.writers) threads")
            words.append("\(settings.keys) keys (\(settings.distribution.rawValue))")
            words.append("values of \(settings.size) B")
        }
        guard settings.command != .storm else { return words }
        words.append(
            "\(Cells.decimals(Double(settings.durationMs) / 1000, 1)) s after "
                + "\(Cells.decimals(Double(settings.warmupMs) / 1000, 1)) s of warm-up")
        return words
    }
}
