import EmbeddedNode
import Testing

/// An API key is a guard, so its creation and deletion are ordered with the writes that it protects.
@Suite("API keys") struct APIKeyTests {
    @Test func `an API key and its deletion survive a power cut, whatever fsync says`() {
        let node = TestNode(options: ["fsync": "no"])
        let owner = node.connectLoggedIn()
        let keys = [owner.makeAPIKey(), owner.makeAPIKey()]
        node.journalWorkers.pause()
        #expect(owner.call("DELETE /apikeys/\(keys[0].id)") == nil)
        node.journalWorkers.resume()
        node.runUntilIdle()
        node.restart(cuttingPower: true)
        let programs = keys.map { node.connect(token: $0.secret) }
        #expect(programs.map { $0.call("PUT /notes/key/a", value(1))?.status } == [401, 201])
    }

    @Test func `the API key of a disabled user stays refused if it is used during a start`() {
        let node = TestNode(options: ["test-cheap-hash": ""])
        let admin = node.connect(as: .admin)
        admin.send("POST /auth/alice", #"{"secret":"a long secret"}"#)
        let key = node.connect(token: admin.awaitReply()?.json?["token"]?.string).makeAPIKey()
        let write = "PUT /notes/key/\(node.key(onShard: 1, in: "notes"))"
        node.connect(token: key.secret).require(write, value(1))
        admin.require("PATCH /admin/users/alice", #"{"is_active":false}"#)
        node.restart { node.shards[0].pause() }
        let program = node.connect(token: key.secret, toShard: 1)
        #expect(program.call(write, value(2))?.status == 401)
        node.shards[0].resume()
        node.runUntilIdle()
        #expect(program.call(write, value(3))?.status == 401)
    }

    @Test func `a node that was behind shows no later entry to a deleted API key`() {
        let cluster = TestCluster()
        let (owner, admin) = (cluster[0].connectLoggedIn(), cluster[0].connect(as: .admin))
        admin.require("PUT /inbox", #"{"read":"authenticated","consistency":"ordered"}"#)
        let key = owner.makeAPIKey()
        let streams = (0..<2).map { cluster[1].connect(token: key.secret, toShard: $0) }
        for stream in streams { stream.require("GET /inbox/subscribe/a") }
        cluster.threads[1].isLagging = true
        owner.require("DELETE /apikeys/\(key.id)")
        admin.require("POST /inbox/append/a", value(#""secret""#))
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        #expect(streams.map { $0.reply?.text.contains("secret") } == [false, false])
        #expect(cluster[1].connect(token: key.secret).call("GET /inbox/entries/a")?.status == 401)
    }

    @Test func `without a majority, the deletion of an API key changes nothing`() {
        let cluster = TestCluster()
        let owner = cluster[0].connectLoggedIn()
        let key = owner.makeAPIKey()
        cluster.threads[0].pause()
        owner.call("DELETE /apikeys/\(key.id)")
        cluster.threads[0].send(.noMajority)
        cluster.runUntilIdle()
        #expect(owner.reply?.status == 503)
        cluster.threads[0].resume()
        for node in cluster.nodes {
            node.connect(token: key.secret).require("PUT /t/key/a", value(1))
        }
    }
}

extension HTTPConnection {
    func makeAPIKey() -> (id: String, secret: String) {
        let json = require("POST /apikeys", #"{"name":"program"}"#)?.json
        return (json?["id"]?.string ?? "", json?["key"]?.string ?? "")
    }
}
