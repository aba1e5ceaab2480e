import HTTPAPI
import Testing

@Suite struct NodeStatusTests {
    private func status(
        ready: String = #"{"status":"ready"}"#, open: Int = 3, own: String = "", other: String = ""
    ) -> NodeStatus? {
        let metrics =
            #"{"node_id":"one","timestamp":200000,"version":"1.0","uptime_seconds":7300,"#
            + #""key_count":1,"tables":2,"keyspace_bytes":2048,"memory":{"limit_bytes":1048576},"#
            + #""connections":{"open":\#(open),"limit":100},"streams":{"open":2}}"#
        let membership = #"{"a:1":{"status":"alive","node_id":"one"\#(own)}\#(other)}"#
        return NodeStatus(
            ready: Array(ready.utf8), metrics: Array(metrics.utf8),
            membership: Array(membership.utf8))
    }

    @Test func `a healthy node is described in five lines`() {
        #expect(status()?.isWell == true)
        #expect(
            status()?.lines == [
                "All is well.", "node     one at a:1, version 1.0, up for 2 h 1 min",
                "data     1 key in 2 tables, 2 KiB of 1 MiB",
                "clients  3 of 100 connections, 2 listeners", "cluster  this node runs alone",
            ])
    }

    @Test func `a node with a map tells its share, and groups that nobody holds`() {
        let own = #","groups":64,"map":{"number":7,"replicas":3,"moving":2,"unreachable":"#
        #expect(
            status(own: own + "0}")?.lines.last
                == "spread   3 copies, this node holds 64 of 128 groups, 2 moving")
        #expect(status(own: own + "5}")?.lines[0].hasPrefix("5 groups of 128 without") == true)
    }

    @Test func `the first line says what is wrong`() {
        let cases = [
            (status(ready: #"{"error":"The disk is full"}"#), "Not ready. The disk is full."),
            (status(open: 91), "Few connections are left."),
            (
                status(other: #","b:2":{"status":"dead","last_heartbeat":66000}"#),
                "b:2 has been silent for 2 min 14 s."
            ),
            (status(other: #","b:2":{"status":"alive","lag_ms":31000}"#), "b:2 is 31 s behind."),
        ]
        for (status, beginning) in cases {
            #expect(status?.isWell == false)
            #expect(status?.lines[0].hasPrefix(beginning) == true, "\(beginning)")
        }
    }

    @Test func `another server's answer is never taken for a healthy node`() {
        #expect(status(ready: "OK") == nil)
    }
}
