import TestClient
import Testing

@Suite struct `Operations on a WebSocket` {
    @Test(arguments: NodeConfig.allCases)
    func `records are written, read and deleted as over HTTP`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let table = node.table("ws")
        let socket = try node.socket(node.alice)
        for key in 0..<8 {
            let put = try socket.request(
                "{\"id\":\(key),\"op\":\"put\",\"table\":\"\(table)\",\"key\":\"k\(key)\","
                    + "\"value\":{\"n\": \(key)}}")
            #expect(put["id"]?.int == key)
            #expect(put["status"]?.int == 201)
            #expect(put["record"]?["owner"]?.string == "alice")
            let http = try node.asAnonymous().get("/\(table)/key/k\(key)")
            expectRecord(http, "{\"n\": \(key)}", version: 1, owner: "alice")
        }
        let got = try socket.request(
            "{\"op\":\"get\",\"id\":\"seven\",\"key\":\"k7\",\"table\":\"\(table)\"}")
        #expect(got["id"]?.string == "seven")
        #expect(got["record"]?["value"]?.text == "{\"n\": 7}")
        let gone = try socket.request(
            "{\"id\":1,\"op\":\"delete\",\"table\":\"\(table)\",\"key\":\"k7\"}")
        #expect(gone["status"]?.int == 200)
        let missing = try socket.request(
            "{\"id\":2,\"op\":\"get\",\"table\":\"\(table)\",\"key\":\"k7\"}")
        #expect(missing.text == "{\"id\":2,\"error\":\"Key not found\",\"status\":404}")
        let keys = try socket.request(
            "{\"id\":3,\"op\":\"keys\",\"table\":\"\(table)\",\"limit\":4}")
        #expect(keys["keys"]?.strings == ["k0", "k1", "k2", "k3"])
        let cursor = try #require(keys["cursor"]?.string)
        let rest = try socket.request(
            "{\"id\":4,\"op\":\"keys\",\"table\":\"\(table)\",\"cursor\":\"\(cursor)\"}")
        #expect(rest["keys"]?.strings == ["k4", "k5", "k6"])
        #expect(rest["cursor"] == nil)
        #expect(
            try socket.request("{\"id\":5,\"op\":\"ping\"}").text == "{\"id\":5,\"status\":200}")
    }

    @Test(arguments: NodeConfig.allCases)
    func `many operations may be under way, and each answer says whose it is`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        let table = node.table("ws")
        let socket = try node.socket(node.alice)
        let count = 2000
        var waiting = Set(0..<count)
        var frames: [UInt8] = []
        for id in 0..<count {
            let operation =
                "{\"id\":\(id),\"op\":\"put\",\"table\":\"\(table)\",\"key\":\"k\(id)\","
                + "\"value\":\(id)}"
            frames += Socket.frame(1, Array(operation.utf8))
        }
        background { [frames] in try? socket.client.send(frames) }
        while !waiting.isEmpty {
            let reply = try socket.json()
            let id = try #require(reply["id"]?.int)
            #expect(waiting.remove(id) != nil, "\(id) twice")
            #expect(reply["record"]?["value"]?.int == id)
        }
    }

    @Test(arguments: NodeConfig.allCases)
    func `owners, tokens, conditions and read rules hold as over HTTP`(_ config: NodeConfig) throws
    {
        let node = try TableNode.shared(config)
        let table = node.table("ws")
        let alice = try node.socket(node.alice)
        let bob = try node.socket(node.bob)
        let anonymous = try node.socket(nil)
        let write = "{\"id\":1,\"op\":\"put\",\"table\":\"\(table)\",\"key\":\"k\",\"value\":1"
        #expect(try anonymous.request(write + "}")["status"]?.int == 401)
        #expect(try alice.request(write + "}")["status"]?.int == 201)
        #expect(try bob.request(write + "}")["status"]?.int == 401)
        #expect(
            try bob.request("{\"id\":1,\"op\":\"delete\",\"table\":\"\(table)\",\"key\":\"k\"}")[
                "status"]?.int == 401)
        #expect(try alice.request(write + ",\"ifMatch\":1}")["record"]?["version"]?.int == 2)
        let refused = try alice.request(write + ",\"ifMatch\":1}")
        #expect(refused["status"]?.int == 412)
        #expect(refused["error"]?.string != nil)
        #expect(refused["record"]?["version"]?.int == 2)
        #expect(try alice.request(write + ",\"ifNoneMatch\":\"*\"}")["status"]?.int == 412)
        #expect(try alice.request(write + ",\"ttl\":\"soon\"}")["status"]?.int == 400)
        #expect(
            try alice.request(write + ",\"ttl\":\"1h\"}")["record"]?["expires_at"]?.int != nil)

        expect(
            200, try node.asAdmin().request("PUT", "/\(table)", "{\"read\":\"owner\"}"))
        let read = "{\"id\":2,\"op\":\"get\",\"table\":\"\(table)\",\"key\":\"k\"}"
        #expect(try becomes { try anonymous.request(read)["status"]?.int == 401 })
        #expect(try bob.request(read)["status"]?.int == 403)
        #expect(try alice.request(read)["status"]?.int == 200)
        let list = "{\"id\":3,\"op\":\"keys\",\"table\":\"\(table)\"}"
        #expect(try anonymous.request(list)["status"]?.int == 401)
        #expect(try bob.request(list)["keys"]?.strings == [])
        #expect(try alice.request(list)["keys"]?.strings == ["k"])
    }

    @Test(arguments: IODriver.allCases)
    func `a token may stand in the address, where a page can set no field`(_ io: IODriver) throws {
        let node = try TableNode.shared(NodeConfig(io: io, shards: 1))
        let table = node.table("ws")
        let write = "{\"id\":1,\"op\":\"put\",\"table\":\"\(table)\",\"key\":\"k\",\"value\":1}"
        let socket = try node.server.socket("/ws?access_token=\(node.alice)")
        #expect(try socket.request(write)["record"]?["owner"]?.string == "alice")
        let forged = try node.server.socket("/ws?access_token=\(node.alice)x")
        #expect(try forged.request(write)["status"]?.int == 401)
    }

    @Test(arguments: IODriver.allCases)
    func `large values come and go`(_ io: IODriver) throws {
        let node = try TableNode.shared(NodeConfig(io: io, shards: 2))
        let table = node.table("ws")
        let socket = try node.socket(node.alice)
        for (key, size) in [("a", 15_000), ("b", 70_000), ("c", 400_000)] {
            let value = String(repeating: "v", count: size)
            let put = try socket.request(
                "{\"id\":1,\"op\":\"put\",\"table\":\"\(table)\",\"key\":\"\(key)\","
                    + "\"value\":\"\(value)\"}")
            #expect(put["record"]?["value"]?.string == value)
            let got = try socket.request(
                "{\"id\":1,\"op\":\"get\",\"table\":\"\(table)\",\"key\":\"\(key)\"}")
            #expect(got["record"]?["value"]?.string == value)
        }
    }

    @Test(arguments: IODriver.allCases)
    func `what is no operation is answered with a sentence, and bytes end the connection`(
        _ io: IODriver
    ) throws {
        let node = try TableNode.shared(NodeConfig(io: io, shards: 1))
        let socket = try node.socket(nil)
        for message in [
            "", "1", "[]", "{", "{\"id\":1}", "{\"op\":\"ping\"}", "{\"id\":{},\"op\":\"ping\"}",
            "{\"id\":1,\"op\":\"fly\"}", "{\"id\":1,\"op\":\"ping\",\"op\":\"ping\"}",
            "{\"id\":1,\"op\":\"get\",\"key\":\"\"}", "{\"id\":1,\"op\":\"get\",\"kee\":\"a\"}",
        ] {
            let reply = try socket.request(message)
            #expect(reply["status"]?.int == 400, "\(message)")
            #expect(reply["error"]?.string != nil, "\(message)")
        }
        try socket.client.send(Socket.frame(2, [1]))
        #expect(try socket.receive() == .close(1003, "Operations must be text frames, not binary"))
    }

    @Test(arguments: NodeConfig.allCases)
    func `a connection may vanish with operations under way`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let table = node.table("ws")
        for round in 0..<20 {
            let socket = try node.socket(node.alice)
            var frames: [UInt8] = []
            for id in 0..<100 {
                frames += Socket.frame(
                    1,
                    Array(
                        "{\"id\":\(id),\"op\":\"put\",\"table\":\"\(table)\",\"key\":\"k\(id)\",\"value\":\(round)}"
                            .utf8))
            }
            frames += Socket.frame(
                1, Array("{\"id\":0,\"op\":\"keys\",\"table\":\"\(table)\"}".utf8))
            try socket.client.send(frames)
            if round % 2 == 0 { socket.client.reset() } else { socket.client.close() }
        }
        #expect(try node.socket(nil).request("{\"id\":1,\"op\":\"ping\"}")["status"]?.int == 200)
    }
}
