import TestClient
import Testing

@Suite(.serialized) struct `A table is a dictionary` {
    @Test(arguments: NodeConfig.allCases)
    func `pipelines of two hundred over all shards are answered in order`(
        _ config: NodeConfig
    ) throws {
        for seed in 1...(isSoak ? 500 : 5) {
            try play(config, seed: UInt64(seed), commands: 200, pipeline: 200, keys: 12) {
                $0.recordCommand(&$1)
            }
        }
    }

    @Test(arguments: NodeConfig.allCases)
    func `random commands have the answers a dictionary would give`(
        _ config: NodeConfig
    ) throws {
        let commands = isSoak ? 250_000 : 5000
        try play(config, seed: 7, commands: commands, pipeline: 60, keys: 150) { $0.command(&$1) }
    }

    @Test(arguments: NodeConfig.allCases)
    func `one command at a time has them too`(_ config: NodeConfig) throws {
        let commands = isSoak ? 100_000 : 1000
        try play(config, seed: 11, commands: commands, pipeline: 1, keys: 40) { $0.command(&$1) }
    }

    @Test(arguments: NodeConfig.allCases)
    func `what follows a write of many keys sees all of it`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let (table, alice) = (node.table(), try node.asAlice())
        let keys = (0..<20).map { "k\($0)" }
        for round in 0..<20 {
            let members = keys.map { "\"\($0)\":\(round)" }.joined(separator: ",")
            let list = "[\(keys.map(JSON.quoted).joined(separator: ","))]"
            try alice.client.sendConcurrently(
                Client.requestBytes(
                    "POST", "/\(table)/store", alice.credentials, body: Array("{\(members)}".utf8))
                    + keys.flatMap { Client.requestBytes("GET", "/\(table)/key/\($0)") }
                    + Client.requestBytes("POST", "/\(table)/keys", body: Array(list.utf8))
                    + Client.requestBytes("GET", "/\(table)/store"))
            expect(200, try alice.client.reply())
            for _ in keys { expectRecord(try alice.client.reply(), "\(round)") }
            for _ in 0..<2 {
                let records = try alice.client.reply().json
                for key in keys { #expect(records?[key]?["value"]?.int == round) }
            }
        }
    }

    private func play(
        _ config: NodeConfig, seed: UInt64, commands: Int, pipeline: Int, keys: Int,
        _ command: (inout TableModel, inout Dice) -> TableModel.Exchange
    ) throws {
        let node = try TableNode.shared(config)
        var model = TableModel(
            table: node.table("model"),
            writers: [
                .init(name: "alice", token: node.alice), .init(name: "bob", token: node.bob),
            ],
            keys: keys)
        var dice = Dice(seed: seed &+ (testSeed &- 1) &* 1000)
        let client = try node.server.connect()
        var done = 0
        while done < commands {
            let count = pipeline == 200 ? 200 : 1 + dice.roll(pipeline)
            let exchanges = (0..<count).map { _ in command(&model, &dice) }
            try client.sendConcurrently(exchanges.flatMap(\.bytes))
            for (index, exchange) in exchanges.enumerated() {
                let reply = try client.reply(toHead: exchange.isHead)
                if let fault = model.judge(exchange, reply) {
                    Issue.record("seeds \(testSeed) and \(seed), command \(done + index): \(fault)")
                    return
                }
            }
            model.markAllComplete()
            done += count
        }
        #expect(done >= commands)
    }
}
