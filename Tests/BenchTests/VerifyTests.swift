import Testing

@testable import Bench

@Suite("The promises") struct VerifyTests {
    private func promise(_ name: String) throws -> Promise {
        try #require(Promise.table.first { $0.name == name })
    }

    private func holds(
        _ name: String, _ measured: Double?, isWhole: Bool = true, judgesFigures: Bool = true
    ) throws -> Bool {
        let line = Verdicts.Line(
            promise: try promise(name), measured: measured, remark: "", isComplete: isWhole)
        return Verdicts(lines: [line], checksThresholds: judgesFigures).allPromisesKept
    }

    @Test(arguments: Promise.table.indices)
    func `ours are harder than those of what is replaced`(_ index: Int) {
        let promise = Promise.table[index]
        guard let promised = promise.promised else { return }
        #expect(promise.unit == .percent ? promise.aim == 100 : promise.aim < promised)
    }

    @Test func `the promised figure decides, and our own aim does not`() throws {
        #expect(try holds("get", 20))
        #expect(try !holds("get", 20.01))
        #expect(try holds("push", 4.99))
        #expect(try !holds("push", 5.01))
        #expect(try holds("broadcast", 900))
    }

    @Test(arguments: [
        (quietMs: 4.0, lost: 0.0, hasQuota: false, processors: 2, verdict: Verdict.pass),
        (13, 0, false, 2, .fail), (4, 1, false, 2, .fail), (13, 0, true, 2, .pass),
        (13, 0, false, 1, .unjudged), (4, 1, false, 1, .fail),
    ])
    func `a quiet topic beside a flood is judged, although the flood fills the generator`(
        _ quietMs: Double, _ lost: Double, _ hasQuota: Bool, _ processors: Int, _ verdict: Verdict
    ) throws {
        var flood = Report(command: "busy", target: "", label: "")
        flood.add(Report.Latency("delivery", histogram { _ in 80 }))
        flood.add(Report.Latency("quiet topic", histogram { _ in quietMs }))
        flood.add("quiet_lost", lost, unit: .count, note: "")
        flood.counters = MachineCounters(quotaCores: hasQuota ? 0.25 : nil)
        flood.bottlenecks = [.processor(running: 0.95, waiting: 0.05)]
        let line = Verdicts.Line(try promise("quiet"), beside: flood, processors: processors)
        #expect(Verdicts(lines: [line]).verdict(for: line) == verdict)
    }

    @Test func `one lost entry in a million fails, and does not read as all of them`() throws {
        #expect(try holds("drops", 100))
        #expect(try !holds("drops", 99.9999))
        #expect(Verdicts.formatted(99.9999, unit: .percent) == "99.99 %")
        #expect(try holds("storm", 5000))
        #expect(try !holds("storm", 5001))
    }

    @Test func `a storm with fewer subscribers than promised neither passes nor fails`() throws {
        #expect(VerifyRun.subscribersMax(files: 20_000) >= Promise.stormSubscribers)
        #expect(VerifyRun.subscribersMax(files: 1024) < 700)
        #expect(VerifyRun.subscribersMax(files: 64) == 1)
        let line = Verdicts.Line(
            promise: try promise("storm"), measured: 80, remark: "", isComplete: true,
            isPartial: true)
        let verdicts = Verdicts(lines: [line])
        #expect(verdicts.allPromisesKept)
        #expect(verdicts.table.hasSuffix("PART\n\n0 passed, 0 failed, 1 measured in part\n"))
        #expect(Page(verdicts).text.contains("keeps 0 of 1 promises"))
    }

    @Test(arguments: [
        (4.0, false, "PASS: this node keeps"), (4, true, "PASS in part"),
        (6, true, "FAIL: this node misses the promise for push."),
    ])
    func `the answer for a running node begins with its verdict`(
        _ ms: Double, _ isPartial: Bool, _ start: String
    ) {
        let line = Verdicts.Line(
            promise: .push, measured: ms, remark: "", isComplete: true, isPartial: isPartial)
        #expect(Verdicts(command: .measure, lines: [line]).conclusion.hasPrefix(start))
    }

    @Test func `a smoke run passes however slow it is`() throws {
        #expect(try holds("get", 900, judgesFigures: false))
    }

    @Test func `a smoke run names its true counts, and no promise as kept`() throws {
        var push = try promise("push")
        push.subscribers = 50
        let line = Verdicts.Line(promise: push, measured: 9.86, remark: "", isComplete: true)
        let table = Verdicts(lines: [line], checksThresholds: false).table
        #expect(table.contains("p99, 50 subscribers") && table.hasSuffix("9.86 ms  ran\n"))
        #expect(!table.contains("PASS") && !table.contains("5.00 ms"))
    }

    @Test(arguments: [true, false])
    func `a run that lost something or measured nothing fails`(_ judgesFigures: Bool) throws {
        #expect(try !holds("broadcast", nil, judgesFigures: judgesFigures))
        #expect(try !holds("get", 0.5, isWhole: false, judgesFigures: judgesFigures))
    }

    @Test func `one promise that is not kept decides, and the table and JSON say which`() throws {
        var verdicts = Verdicts()
        #expect(!verdicts.allPromisesKept)
        let memory = try promise("memory")
        let get = try promise("get")
        verdicts.lines = [
            Verdicts.Line(promise: memory, measured: 54.9e6, remark: "", isComplete: true)
        ]
        #expect(verdicts.allPromisesKept)
        verdicts.lines.append(
            Verdicts.Line(promise: get, measured: 25, remark: "why", isComplete: true))
        #expect(!verdicts.allPromisesKept)
        let lines = verdicts.table.split(separator: "\n")
        #expect(lines.contains { $0.hasPrefix("memory ") && $0.hasSuffix("54.9 MB  PASS") })
        #expect(lines.contains { $0.hasPrefix("get ") && $0.hasSuffix("25 ms  FAIL  why") })
        #expect(lines.last == "1 passed, 1 failed")
        #expect(verdicts.json["holds"] == .bool(false))
        let json = try #require(JSONValue.parse(Array(verdicts.json.text.utf8)))
        guard case .array(let all)? = json["lines"] else {
            Issue.record("no lines")
            return
        }
        #expect(all.map { $0["holds"] } == [.bool(true), .bool(false)])
        #expect(all[0]["measured"]?.number == 54.9e6)
    }

    @Test func `a node that does not start is said to be the reason`() throws {
        guard
            case .run(let settings) = try Invocation.parse(
                ["verify", "--needletail", "/bin/false", "--quiet"])
        else {
            Issue.record("not a run")
            return
        }
        do throws(RunError) {
            _ = try VerifyRun(settings: settings).run()
            Issue.record("it ran")
        } catch {
            #expect(error.description.contains("exited before it was ready"))
        }
    }
}
