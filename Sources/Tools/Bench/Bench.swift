import Glibc
import Machine

/// The entry point of `needletail-bench`: takes the arguments and returns the exit code.
public enum Bench {
    public static func main(_ arguments: [String]) -> Int32 {
        // If the server closes during a send, count the disconnect instead of dying of SIGPIPE.
        signal(SIGPIPE, SIG_IGN)
        do throws(UsageError) {
            switch try Invocation.parse(arguments) {
            case .print(let text): Output.print(text)
            case .compare(let paths, let htmlPath):
                return show(try Comparison.read(paths), htmlPath: htmlPath)
            case .run(let settings): return run(settings)
            }
            return 0
        } catch {
            Output.printError("\(error)\n")
            return UsageError.exitCode
        }
    }

    private static func run(_ settings: Settings) -> Int32 {
        Interrupt.installHandler()
        do throws(RunError) {
            switch settings.command {
            case .verify: return try show(VerifyRun(settings: settings).run(), settings: settings)
            case .measure:
                return try show(MeasureRun(target: Target(settings)).run(), settings: settings)
            case .storm: return try show(runWorkload(settings), settings: settings)
            default:
                let target = try Target(settings)
                if target.needsOwnKeys {
                    try target.requireCapacity(
                        forValues: target.storedValues, ofBytes: settings.size)
                }
                var report =
                    target.needsOwnKeys
                    ? try target.withOwnKeys(Bench.runWorkload)
                    : try Bench.runWorkload(target.settings)
                if settings.htmlPath != nil {
                    report.version = (try? target.fetchMetrics())?["version"]?.string
                }
                return try show(report, settings: settings)
            }
        } catch {
            Output.printError("\(error)\n")
            return 1
        }
    }

    private static func show(_ comparison: Comparison, htmlPath: String?) -> Int32 {
        Output.print(comparison.text)
        do throws(RunError) {
            if let htmlPath { try Output.save(Page(comparison).text, at: htmlPath) }
            return 0
        } catch {
            Output.printError("\(error)\n")
            return 1
        }
    }

    private static func show(_ verdicts: Verdicts, settings: Settings) throws(RunError) -> Int32 {
        Output.print(
            settings.isJSON
                ? verdicts.json.text + "\n" : verdicts.text(isVerbose: settings.isVerbose))
        if settings.isJSON, !settings.isQuiet { Output.printError(verdicts.conclusion + "\n") }
        if let path = settings.htmlPath {
            try Output.save(Page(verdicts).text, at: path)
        }
        return verdicts.exitCode
    }

    private static func show(_ report: Report, settings: Settings) throws(RunError) -> Int32 {
        Output.print(
            settings.isJSON ? report.json.text + "\n" : report.text(isVerbose: settings.isVerbose))
        if settings.isJSON, !settings.isQuiet { Output.printError(report.conclusion + "\n") }
        if let path = settings.htmlPath { try Output.save(Page(report).text, at: path) }
        let didNothing = settings.command != .get && report.cautions.contains(Report.onlyFailures)
        return didNothing || !report.refusals.isEmpty ? 1 : 0
    }

    static func runWorkload(_ settings: Settings) throws(RunError) -> Report {
        raiseDescriptorLimit()
        if settings.command == .storm { return try VerifyRun(settings: settings).runStorm() }
        let (peer, factory) = try resolveTarget(settings)
        let headers = try settings.headers + authorizationHeaders(settings, peer: peer)
        guard settings.publishes || settings.command == .hold else {
            return try RequestRun(
                settings: settings, peer: peer, factory: factory, headers: headers
            )
            .run()
        }
        let run = PushRun(settings: settings, peer: peer, factory: factory, headers: headers)
        return try settings.command == .busy ? BusyRun(pushRun: run).run() : run.run()
    }

    static func resolveTarget(_ settings: Settings) throws(RunError) -> (Peer, DriverFactory) {
        try withRunError { (try resolvePeer(settings), try DriverFactory(settings.driver)) }
    }

    static func resolvePeer(_ settings: Settings) throws(RunError) -> Peer {
        var peer = try withRunError {
            try Peer.resolve(host: settings.host, port: settings.port, sources: settings.sources)
        }
        if settings.network != nil { peer.batchSize = Peer.batchSizeOverNetwork }
        peer.tls = settings.usesTLS ? settings.tlsOptions : nil
        return peer
    }

    static func authorizationHeaders(
        _ settings: Settings, peer: Peer
    ) throws(RunError) -> [String] {
        guard let user = settings.user else { return [] }
        guard let secret = SystemInfo.environment("NEEDLETAIL_BENCH_SECRET") else {
            throw RunError("--user \(user): set the secret in NEEDLETAIL_BENCH_SECRET")
        }
        let token = try SignIn.fetchToken(
            user: user, secret: secret, peer: peer, host: settings.target)
        return ["Authorization: Bearer \(token)"]
    }

    /// Every connection is a descriptor; the soft limit is usually far below the hard one.
    /// Returns the limit.
    @discardableResult
    static func raiseDescriptorLimit() -> Int {
        var limit = rlimit()
        let resource = __rlimit_resource_t(RLIMIT_NOFILE.rawValue)
        guard unsafe getrlimit(resource, &limit) == 0 else { return .max }
        limit.rlim_cur = limit.rlim_max
        _ = unsafe setrlimit(resource, &limit)
        return Int(clamping: limit.rlim_max)
    }
}
