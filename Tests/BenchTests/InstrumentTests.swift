import FaultyServer
import Testing

import class TestClient.Client
import class TestClient.Feed
import enum TestClient.IODriver
import func TestClient.becomes
import func TestClient.freePort
import func TestClient.inOneOfSeveralTries
import var TestClient.isMeasuring
import var TestClient.waitMsMax
import func TestClient.requireInTime

@testable import Bench

/// The instrument against a server whose faults are known: it has to report those, and no others.
@Suite("The load generator", .serialized) struct InstrumentTests {
    private func settings(_ commandLine: String, port: UInt16) throws -> Settings {
        var arguments = commandLine.split(separator: " ").map(String.init)
        arguments.insert("127.0.0.1:\(port)", at: 1)
        // A run ends as soon as everything has arrived, so these only detect a hang.
        for option in ["--timeout", "--drain"] where !arguments.contains(option) {
            arguments += [option, "\(waitMsMax)ms"]
        }
        guard case .run(let settings) = try Invocation.parse(arguments + ["--quiet"]) else {
            throw UsageError("not a run")
        }
        return settings
    }

    private func run(_ commandLine: String, _ faults: Faults) throws -> (Report, Injected) {
        let server = try FaultyServer(faults)
        defer { server.stop() }
        let report = try Bench.runWorkload(try settings(commandLine, port: server.port))
        return (report, server.injected)
    }

    // MARK: Requests

    @Test(arguments: IODriver.allCases, [1, 7])
    func `every request is sent once and its reply counted once`(
        _ driver: IODriver, _ pipeline: Int
    ) throws {
        let (report, injected) = try run(
            "mixed --requests 3000 --connections 8 --threads 2 --keys 50 --io \(driver) "
                + "--pipeline \(pipeline)", Faults())
        #expect(injected.requests == 3000)
        #expect(report.metric("requests") == 3000)
        #expect(report.metric("replies_2xx") == 3000)
        #expect(
            (report.latency("read")?.count ?? 0) + (report.latency("write")?.count ?? 0) == 3000)
        for trouble in ["timed_out", "lost", "unfinished", "disconnects", "violations"] {
            #expect(report.metric(trouble) == nil, "\(trouble)")
        }
    }

    @Test func `by the end of a timed run every request is answered or accounted for`() throws {
        let (report, _) = try run("get --duration 1s --warmup 100ms --connections 30", Faults())
        let requests = try #require(report.metric("requests"))
        #expect(requests > 0)
        #expect(report.metric("replies_2xx") == requests)
        #expect(report.latency("latency")?.count == UInt64(requests))
    }

    @Test(.alsoMeasures) func `replies that never come are reported as timed out, each of them`()
        throws
    {
        try inOneOfSeveralTries {
            var faults = Faults()
            faults.unansweredEvery = 100
            let (report, injected) = try run(
                "get --requests 1000 --connections 4 --timeout 300ms", faults)
            // On a busy machine, other requests may time out too.
            try requireInTime(report.metricOrZero("timed_out") <= 10)
            if isMeasuring { #expect(injected.unanswered == 10) }
            #expect(report.metricOrZero("timed_out") >= 10)
            #expect(report.metricOrZero("timed_out") + report.metricOrZero("replies_2xx") == 1000)
            #expect((report.latency("latency")?.maximum ?? 0) >= 300_000_000)
        }
    }

    @Test func `requests whose connection is closed are reported as lost, each of them`() throws {
        var faults = Faults()
        faults.closedEvery = 50
        let (report, injected) = try run("put --requests 1000 --connections 4", faults)
        #expect(injected.closed == 20)
        #expect(report.metric("lost") == 20)
        #expect(report.metric("disconnects") == 20)
        #expect(report.metric("replies_2xx") == 980)
    }

    @Test func `refusals are counted by their status`() throws {
        var faults = Faults()
        faults.refusedEvery = 4
        let (report, injected) = try run("get --requests 400 --connections 3", faults)
        #expect(injected.refused == 100)
        #expect(report.metric("replies_5xx") == 100)
        #expect(report.metric("replies_2xx") == 300)
    }

    @Test(.alsoMeasures) func `injected delays are what is measured`() throws {
        try inOneOfSeveralTries {
            var faults = Faults()
            faults.delayUs = { $0 % 10 == 0 ? 40_000 : 5_000 }
            let (report, _) = try run("get --requests 400 --connections 2", faults)
            let latency = try #require(report.latency("latency"))
            #expect(latency.minimum >= 5_000_000)
            #expect(latency["p50"]! >= 5_000_000)
            try requireInTime(latency["p50"]! < 15_000_000)
            // Nine of ten are short; the tenth begins just past p90.
            #expect(latency["p99"]! >= 40_000_000 * 99 / 100)
            try requireInTime(latency.maximum < 200_000_000)
        }
    }

    @Test(.alsoMeasures) func `an open loop shows a stall of 100 ms that a closed loop hides`()
        throws
    {
        try inOneOfSeveralTries {
            var faults = Faults()
            faults.delayUs = { _ in 200 }
            faults.stallAtMs = 400
            faults.stallMs = 100
            let common = "get --duration 1s --warmup 0 --connections 8"
            let (closed, _) = try run(common, faults)
            let (open, _) = try run(common + " --rate 1000 --arrivals even", faults)
            let hidden = try #require(closed.latency("latency"))
            let shown = try #require(open.latency("latency"))
            // Both met it; in the closed loop it is eight of thousands, in the open one a tenth.
            // A client that stalls misses the start of the server's stall.
            try requireInTime(hidden.maximum >= 90_000_000 && hidden["p99"]! < 60_000_000)
            #expect(shown["p99"]! > 70_000_000)
            #expect(shown.count == 1000)
        }
    }

    @Test func `a server that cannot keep up is measured from the intended time`() throws {
        var faults = Faults()
        faults.delayUs = { _ in 10_000 }
        // One connection serves a hundred a second at most; twice that is asked.
        let (report, _) = try run(
            "get --duration 1s --warmup 0 --connections 1 --rate 200 --arrivals even",
            faults)
        let latency = try #require(report.latency("latency"))
        #expect(latency.count == 200)
        #expect(latency.maximum > 900_000_000)
        #expect((report.latency("connection wait")?.maximum ?? 0) > 500_000_000)
        #expect(!report.bottlenecks.isEmpty || report.conclusion.hasPrefix("Replies were so slow"))
        #expect(report.metric("unfinished") == nil)
    }

    @Test func `what is never answered in an open loop is not left out`() throws {
        var faults = Faults()
        faults.stallAtMs = 0
        faults.stallMs = waitMsMax
        let (report, _) = try run(
            "get --duration 500ms --warmup 0 --connections 2 --rate 100 --arrivals even "
                + "--drain 200ms", faults)
        #expect(report.metric("unfinished") == 50)
        #expect(report.latency("latency")?.count == 50)
        #expect((report.latency("latency")?.minimum ?? 0) > 150_000_000)
    }

    // MARK: Live updates

    private let push = "push --warmup 0 --arrivals even "
    /// A run in which an event never comes waits this long for it.
    private let shortDrain = " --drain 3s"

    @Test(.alsoMeasures, arguments: [false, true], ["", "--writers 3", "--ws"])
    func `a good server's events are all heard, once, in order`(
        _ splits: Bool, _ commandLine: String
    ) throws {
        var faults = Faults()
        faults.splits = splits
        let (report, injected) = try run(
            push + "--duration 1s --rate 100 --subscribers 12 --threads 2 --keys 3 --stale 60s "
                + commandLine, faults)
        #expect(injected.events == 100)
        #expect(report.metric("events") == 100)
        #expect(report.metric("events_heard_by_all") == 100)
        #expect(report.metric("deliveries") == Double(injected.deliveries))
        for fault in ["missed", "duplicates", "out_of_order", "stale", "behind_at_end"] {
            #expect(report.metric(fault) == 0, "\(fault)")
        }
        #expect(injected.pongs == (commandLine == "--ws" ? 12 : 0))
        #expect(report.latency("delivery")?.count == UInt64(injected.deliveries))
        // The kernel begins to stamp segments a moment after the first socket asks for it.
        let stamped = Double(report.latency("by the kernel")?.count ?? 0)
        #expect(stamped > Double(injected.deliveries) * (isMeasuring ? 0.9 : 0))
        #expect(report.latency("last subscriber")?.count == 100)
    }

    @Test func `events left out, doubled and swapped are reported as just that`() throws {
        var faults = Faults()
        faults.droppedEvery = 10
        faults.doubledEvery = 8
        faults.swappedEvery = 7
        let (report, injected) = try run(
            push + "--duration 1s --rate 100 --subscribers 6 --threads 2 --stale 60s "
                + "--connections 1" + shortDrain, faults)
        #expect(injected.dropped == 60)
        #expect(injected.doubled > 0)
        #expect(injected.swapped > 0)
        #expect(report.metric("missed") == Double(injected.dropped))
        #expect(report.metric("duplicates") == Double(injected.doubled))
        #expect(report.metric("out_of_order") == Double(injected.swapped))
        #expect(report.metric("deliveries") == Double(injected.deliveries - injected.doubled))
        #expect(report.metric("events") == 100)
        #expect(report.metric("events_heard_by_all") == 90)
    }

    @Test(.alsoMeasures) func `events held back too long are reported as stale`() throws {
        try inOneOfSeveralTries {
            var faults = Faults()
            faults.heldEvery = 3
            faults.heldMs = 200
            let (report, injected) = try run(
                push + "--duration 2s --rate 3 --subscribers 5 --stale 120ms", faults)
            try requireInTime(report.metric("stale") ?? 0 <= 10)
            #expect(injected.held == 2)
            #expect(report.metricOrZero("stale") >= 10)
            #expect(report.metric("missed") == 0)
            #expect((report.latency("delivery")?.maximum ?? 0) >= 200_000_000)
            #expect((report.latency("last subscriber")?.maximum ?? 0) >= 199_000_000)
        }
    }

    @Test(arguments: ["", "--ws"])
    func `streams that end are gone on with from the last id, and nothing is missed`(
        _ commandLine: String
    ) throws {
        var faults = Faults()
        faults.cutEvery = 10
        faults.cutsBeforeEvent = 50
        let (report, injected) = try run(
            push + "--duration 1s --rate 50 --subscribers 4 --connections 1 --stale 60s "
                + commandLine, faults)
        #expect(injected.cut > 0)
        #expect(injected.resumed > 0)
        #expect(report.metric("resumed") == Double(injected.resumed))
        #expect(report.metric("deliveries") == 200)
        for fault in ["missed", "duplicates", "out_of_order", "behind_at_end"] {
            #expect(report.metric(fault) == 0, "\(fault)")
        }
    }

    @Test func `a server that goes on with an event too many is found out`() throws {
        var faults = Faults()
        faults.cutEvery = 10
        faults.cutsBeforeEvent = 50
        faults.resumption = .replayOneTooMany
        let (report, injected) = try run(
            push + "--duration 1s --rate 50 --subscribers 3 --connections 1 --stale 60s",
            faults)
        #expect(injected.resumed > 0)
        #expect(report.metric("duplicates") == Double(injected.resumed))
        #expect(report.metric("missed") == 0)
    }

    @Test(arguments: ["", "--ws"])
    func `what a reset stands for was not missed`(_ commandLine: String) throws {
        var faults = Faults()
        faults.cutEvery = 10
        faults.cutsBeforeEvent = 50
        faults.resumption = .reset
        let (report, injected) = try run(
            push + "--duration 1s --rate 50 --subscribers 3 --connections 1 --stale 60s "
                + commandLine, faults)
        #expect(injected.resumed > 0)
        #expect(report.metric("resets") == Double(injected.resumed))
        #expect(report.metric("missed") == 0)
        #expect(report.metric("behind_at_end") == 0)
        #expect(
            (report.metric("conflated") ?? 0) + (report.metric("deliveries") ?? 0) == 150)
        #expect((report.metric("conflated") ?? 0) > 0)
    }

    @Test func `what is left out in silence after a stream has ended was missed`() throws {
        var faults = Faults()
        faults.cutEvery = 10
        faults.cutsBeforeEvent = 50
        faults.resumption = .silence
        let (report, injected) = try run(
            push + "--duration 1s --rate 50 --subscribers 3 --connections 1 --stale 60s"
                + shortDrain,
            faults)
        #expect(injected.resumed > 0)
        #expect((report.metric("missed") ?? 0) > 0)
        #expect(report.metric("conflated") == nil)
        #expect((report.metric("missed") ?? 0) + (report.metric("deliveries") ?? 0) == 150)
    }

    @Test(arguments: ["", "--ws"])
    func `events left out with a word are conflated, not missed`(_ commandLine: String) throws {
        var faults = Faults()
        faults.laggedEvery = 7
        let (report, injected) = try run(
            push + "--duration 1s --rate 100 --subscribers 4 --stale 60s " + commandLine, faults)
        #expect(injected.lagged > 0)
        #expect(report.metric("lagged") == Double(injected.lagged))
        #expect(report.metric("skipped_said") == Double(injected.lagged))
        #expect(report.metric("conflated") == Double(injected.lagged))
        #expect(report.metric("missed") == 0)
    }

    @Test func `the last event left out leaves a subscriber behind`() throws {
        var faults = Faults()
        faults.droppedEvery = 100
        let (report, _) = try run(
            push + "--duration 1s --rate 100 --subscribers 4 --connections 1 --stale 60s"
                + shortDrain, faults)
        #expect(report.metric("missed") == 4)
        #expect(report.metric("behind_at_end") == 4)
    }

    @Test func `subscribers that stop reading read on after the last event`() throws {
        let (report, injected) = try run(
            push + "--duration 1s --rate 100 --subscribers 6 --stopped 2 --threads 2 --stale 60s",
            Faults())
        #expect(injected.deliveries == 600)
        #expect(report.metric("deliveries") == 400)
        #expect(report.metric("stopped.deliveries") == 200)
        #expect(report.metric("stopped.missed") == 0)
        #expect(report.metric("stopped.behind_at_end") == 0)
        // What they received late is in no latency.
        #expect(report.latency("delivery")?.count == 400)
        #expect(report.metric("events_heard_by_all") == 100)
    }

    @Test(.alsoMeasures)
    func `how far subscribers were behind counts from the change they did not know`() throws {
        try inOneOfSeveralTries {
            var faults = Faults()
            faults.laggedEvery = 2
            let (report, _) = try run(
                push + "--duration 1s --rate 20 --subscribers 2 --connections 1 --stale 60s"
                    + shortDrain, faults)
            // Every second event is left out, so a change is 50 ms old when the next one is
            // received.
            try requireInTime((report.latency("delivery")?["p50"] ?? 0) < 40_000_000)
            #expect((report.latency("behind")?["p50"] ?? 0) >= 49_000_000)
        }
    }

    private let drops =
        "drops --warmup 0 --arrivals even --duration 1s --rate 100 --subscribers 4 --keys 1 "
        + "--outage 200ms "

    @Test func `subscribers that lose their network end with all that a good server has`() throws {
        var faults = Faults()
        faults.sendsState = true
        let (report, _) = try run(drops + "--drain 30s", faults)
        #expect((report.metric("outages") ?? 0) >= 4)
        #expect((report.metric("deliveries") ?? 0) + (report.metric("conflated") ?? 0) == 400)
        for fault in ["missed", "duplicates", "out_of_order", "behind_at_end"] {
            #expect(report.metric(fault) == 0, "\(fault)")
        }
    }

    @Test func `a good server skips no subscriber when another one leaves during an event`() throws
    {
        var faults = Faults()
        faults.heldEvery = 1
        faults.heldMs = 200
        let server = try FaultyServer(faults)
        defer { server.stop() }
        let leaving = try Feed(Client(port: server.port, tls: nil), "/t/subscribe/a")
        let staying = try Feed(Client(port: server.port, tls: nil), "/t/subscribe/b")
        let writer = try Client(port: server.port, tls: nil)
        try writer.send("PUT /t/key/b HTTP/1.1\r\nContent-Length: 2\r\n\r\n{}")
        try #require(becomes { server.injected.held == 1 })
        leaving.close()
        #expect(try staying.next()?.data == "{}")
        writer.close()
    }

    @Test(.alsoMeasures)
    func `what a server sends during an outage and never again has not arrived`() throws {
        try inOneOfSeveralTries {
            var faults = Faults()
            faults.resumption = .silence
            let (report, _) = try run(drops + shortDrain, faults)
            try requireInTime(report.metric("missed") ?? 0 > 0)
            let deliveries = try #require(report.metric("deliveries"))
            #expect((deliveries < 400) == (report.metricOrZero("missed") > 0))
            #expect(report.metric("arrived") == deliveries / 400 * 100)
        }
    }

    @Test(arguments: ["", "--ws"])
    func `skimming a busy topic overlooks no event, no copy and no notice`(_ commandLine: String)
        throws
    {
        var faults = Faults()
        faults.laggedEvery = 61
        faults.doubledEvery = 7
        let (report, _) = try run(
            "busy --flood --warmup 0 --duration 1s --subscribers 3 --timeout 30s --drain 30s "
                + commandLine, faults)
        let (deliveries, conflated) = (
            report.metricOrZero("deliveries"), report.metricOrZero("conflated")
        )
        #expect(deliveries + conflated == report.metricOrZero("events") * 3)
        #expect(conflated > 0 && conflated == report.metricOrZero("lagged"))
        #expect(report.metricOrZero("duplicates") > 0)
        #expect(report.metric("foreign") == nil && report.metric("subscriber_violations") == nil)
    }

    @Test func `a write that is refused for good stops the run, with the reason`() throws {
        var faults = Faults()
        faults.refusedEvery = 1
        faults.refusal = "403 Forbidden"
        let error = #expect(throws: RunError.self) { try run("put --duration 1h", faults) }
        #expect(error?.description.contains("refused with 403: busy") == true)
    }

    @Test(.alsoMeasures) func `idle streams are held and counted`() throws {
        try inOneOfSeveralTries {
            let (report, _) = try run("hold --subscribers 40 --duration 200ms --warmup 0", Faults())
            #expect(report.metric("subscribers") == 40)
            try requireInTime(report.metric("comments") ?? 0 >= 40)
            #expect(report.metricOrZero("comments") <= 40)
            #expect(report.metric("subscriber_disconnects") == nil)
        }
    }

    // MARK: Its own limits

    @Test func `it says so when nothing listens there`() throws {
        #expect(throws: RunError.self) {
            try Bench.runWorkload(try settings("get --requests 1", port: freePort()))
        }
    }

    @Test func `a payload of another form is timed like our own`() throws {
        let (report, injected) = try run(
            push + "--duration 200ms --rate 50 --subscribers 2 --payload to={key}&text={value}",
            Faults())
        #expect(injected.deliveries == 20)
        #expect(report.latency("delivery")?.count == 20)
    }

    @Test func `the quiet topic beside a busy one has its own key in a payload too`() throws {
        let settings = try settings("busy --peer centrifugo", port: 1)
        let (peer, builder) = try Bench.resolveTarget(settings)
        let busy = BusyRun(
            pushRun: PushRun(settings: settings, peer: peer, factory: builder, headers: []))
        #expect(busy.quietTopic.payload?.contains(#""{key}-quiet""#) == true)
        #expect(busy.quietTopic.effectiveSubscribePath.contains("{key}-quiet"))
    }

    @Test func `a reply that never ends holds up no run`() throws {
        var faults = Faults()
        faults.dripsForever = true
        faults.delayUs = { _ in 100_000 }
        let server = try FaultyServer(faults)
        defer { server.stop() }
        let peer = try Peer.resolve(host: "127.0.0.1", port: server.port, sources: 1)
        #expect(
            try HTTPExchange.perform("GET", "/", peer: peer, host: "h", timeoutSeconds: 1).status
                == 0)
    }

    @Test func `a server that closes after each reply loses no request`() throws {
        var faults = Faults()
        faults.closesAfterReply = true
        let (report, _) = try run("get --requests 300 --connections 3", faults)
        #expect(report.metric("replies_2xx") == 300)
        #expect(report.metric("lost") == nil && report.metric("disconnects") == nil)
    }

    @Test func `connections that are opened side by side all carry their subscriber`() throws {
        let server = try FaultyServer()
        defer { server.stop() }
        let commandLine = push + "--duration 200ms --rate 50 --subscribers 130 --connections 110"
        var settings = try settings(commandLine, port: server.port)
        var idle = Histogram()
        idle.record(1_000_000)
        settings.network = Network(idle: idle)
        let report = try Bench.runWorkload(settings)
        #expect(report.metric("deliveries") == 1300)
        #expect(report.metric("publish_connect_failures") == nil)
    }
}
