import HTTPAPI
import Testing

@Suite struct NodeStatusTests {
    private func status(
        ready: String = #"{"status":"ready"}"#, problems: String? = "", own: String = "",
        others: String = ""
    ) -> NodeStatus? {
        let metrics =
            #"{"node_id":"one","timestamp":200000,"version":"1.0","uptime_seconds":7300,"#
            + #""key_count":1,"tables":2,"data_bytes":2048,"memory":{"limit_bytes":1048576},"#
            + (problems.map { #""problems":[\#($0)],"# } ?? "")
            + #""connections":{"open":3,"limit":100},"subscribers":{"open":2}}"#
        let membership = #"{"a:1":{"status":"alive","node_id":"one"\#(own)}\#(others)}"#
        return NodeStatus(
            ready: Array(ready.utf8), metrics: Array(metrics.utf8),
            membership: Array(membership.utf8))
    }

    @Test func `a healthy node is described in five lines`() {
        #expect(status()?.isHealthy == true)
        #expect(
            status()?.lines == [
                "All is well.", "node     one at a:1, version 1.0, up for 2 h 1 min",
                "data     1 key in 2 tables, 2 KiB of 1 MiB",
                "clients  3 of 100 connections, 2 subscribers", "cluster  this node runs alone",
            ])
    }

    @Test func `the advice about memory is taken from the admin's list`() {
        let body = #"{"problems":[{"name":"disk_low"},{"name":"memory_nearly_full","remedy":"R"}]}"#
        #expect(NodeStatus.memoryAdvice(inAdminProblems: Array(body.utf8)) == "R")
        #expect(status(problems: #"{"name":"memory_full"}"#)?.isShortOfMemory == true)
        #expect(status(problems: #"{"name":"memory_low"}"#)?.isShortOfMemory == false)
    }

    @Test func `each problem gets a line, and the share of a map comes last`() {
        let problems =
            #"{"name":"a","since":66000,"message":"It is full.","remedy":"Empty it."},"#
            + #"{"name":"b","since":200000,"message":"It is late.","remedy":"Hurry."}"#
        let own = #","groups":64,"map":{"number":7,"replicas":3,"moving":2}"#
        let found = status(problems: problems, own: own)
        #expect(found?.isHealthy == false)
        #expect(found?.lines[0] == "It is full. Empty it. (a, for 2 min 14 s)")
        #expect(found?.lines[1] == "It is late. Hurry. (b, for 0 s)")
        #expect(
            found?.lines.last == "spread   3 copies, this node holds 64 of 128 groups, 2 moving")
    }

    @Test func `another member's problem names that member, and a dead member is named once`() {
        let full = #"{"name":"a","since":200000,"message":"Full.","remedy":"Empty.","node":"b:1"}"#
        let dead = #"{"name":"node_dead","since":200000,"message":"Dead.","remedy":"Start."}"#
        let others = #","b:1":{"status":"alive","problems":[\#(full),\#(dead)]}"#
        #expect(status(others: others)?.isHealthy == false)
        let lines = status(problems: "\(full),\(dead)", others: others)?.lines ?? []
        #expect(
            lines.filter { $0.hasSuffix(")") } == [
                "Full. Empty. (a, for 0 s)", "Dead. Start. (node_dead, for 0 s)",
                "On b:1: Full. Empty. (a, for 0 s)",
            ])
    }

    @Test func `a node that lists no problems at all is not taken for a healthy one`() {
        #expect(status(problems: nil)?.isHealthy == false)
    }

    @Test func `another server's answer is never taken for a healthy node`() {
        #expect(status(ready: "OK") == nil)
    }
}
