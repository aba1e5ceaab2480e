import Glibc
import TestClient
import Testing

@Suite(.needsEngine) struct `The service on three nodes` {
    @Test(arguments: ServiceConfig.stores)
    func `keys, spaces and quotas hold on the others when one is killed`(usesPostgres: Bool) throws
    {
        var environment: [String] = []
        if usesPostgres {
            environment.append("DATABASE_URL=\(try ServiceConfig.postgres().makeDatabase())")
        }
        var nodes: [Server] = []
        for _ in 0..<3 {
            let join = nodes.prefix(1).map { "127.0.0.1:\($0.port)" }
            nodes.append(
                try ServiceConfig.member(
                    join + `The service`.options + ["--quota-keys", "1"], environment))
        }
        let (ada, bob) = (try Tenant("ada", on: nodes[2]), try Tenant("bob", on: nodes[2]))
        expect(200, try ada.program(nodes[2]).put("k", "hers"))
        for node in nodes {
            #expect(try becomes { try ada.program(node).get("k?local=1").text == "hers" })
            #expect(try becomes { try bob.program(node).get("k").status == 404 })
        }
        #expect(
            try becomes(withinMs: 60_000) {
                let metrics = try nodes[2].request("GET", "/metrics").json
                return Double(metrics?["average_ack_time_ms"]?.text ?? "") ?? 0 > 0
                    && metrics?["retries_in_progress"]?.int == 0
            })
        nodes[2].signal(SIGKILL)
        #expect(nodes[2].waitForExit() == .signal(SIGKILL))

        expect(200, try nodes[0].login("ada", "a secret"))
        expect(507, try ada.program(nodes[0]).put("another", "x"))
        expect(200, try bob.program(nodes[0]).put("k", "his"))
        #expect(try becomes(withinMs: 60_000) { try bob.program(nodes[1]).get("k").text == "his" })
        #expect(try ada.program(nodes[1]).get("k").text == "hers")
        #expect(
            try becomes(withinMs: 60_000) {
                try ada.caller(nodes[1]).delete("/apikeys/\(ada.keyID)").status != 503
            })
        #expect(try becomes(withinMs: 60_000) { try ada.program(nodes[0]).get("k").status == 401 })
    }
}
