import TestClient
import Testing
import Wire

/// A neighbour and an outsider try everything twice: before Ada has stored anything, and after. They must
/// get the same answers both times. The commands come from their table and the routes from openapi.json,
/// which `ReferenceTests` compares with the route table. So a new one is tried without a line here.
@Suite(.serialized) struct `Two tenants and an outsider` {
    private static let options =
        `The service`.options + [
            "--scripts", "everyone", "--notify-keyspace-events", "KEA", "--quota-keys", "1000",
        ]

    /// Under the names that the commands of `Who may see a record` use.
    private static let records: [[String]] =
        ["hers", "anyones", "treasure"].map { ["SET", $0, "treasure"] }
        + ["", "any"].flatMap { (any: String) -> [[String]] in
            [
                ["RPUSH", any + "list", "a", "treasure"], ["HSET", any + "hash", "f", "treasure"],
                ["SADD", any + "set", "a", "treasure"],
                ["ZADD", any + "zset", "1", "a", "2", "treasure"],
            ]
        }

    @Test
    func `try every route and command, and see, change and count nothing of each other`() throws {
        let server = try Server.start(
            Self.options + ["--shards", "2"], environment: ["ADMIN_PASSWORD=root"])
        let (ada, bob) = (try Tenant("ada", on: server), try Tenant("bob", on: server))
        func tryEverything() throws -> [String] {
            var replies: [String] = []
            for login in [[bob.key], ["bob", "a secret"], []] {
                replies += try Self.commands(server, login)
            }
            for token in [bob.key, try server.token("bob", "a secret"), nil] {
                replies += try Self.routes(server, token, keyID: ada.keyID)
            }
            return replies
        }
        // The first round makes their own tables and records.
        _ = try tryEverything()
        let before = try tryEverything()

        let feeds = [
            try Feed(
                try server.connect(), "/v1/subscribe?initial=false", "X-API-Key: \(bob.key)\r\n"),
            try Feed(try server.connect(), "/default/subscribe?initial=false"),
        ]
        for feed in feeds { _ = try feed.waitForResumeID() }
        let subscriber = try RESPCaller(server)
        _ = try subscriber.call("PSUBSCRIBE", "*")
        let hers = try ada.redis(server)
        for command in Self.records { #expect(try !hers.call(command).hasPrefix("-")) }
        #expect(try hers.call("PUBLISH", "news", "treasure").hasPrefix("-NOPERM"))
        #expect(
            try hers.call("EVAL", "return redis.call('PUBLISH','news','treasure')", "0").hasPrefix(
                "-NOPERM"))
        // The first thing that each subscriber receives is what Bob writes after that.
        expect(200, try bob.program(server).put("mine", "1"))
        expect(201, try bob.caller(server).put("/key/mine", "1"))
        for feed in feeds {
            #expect(try feed.next()?.key == "mine")
            feed.close()
        }
        #expect(RESPCaller.text(try subscriber.receive()).contains("mine"))
        subscriber.client.close()
        expect(200, try bob.caller(server).delete("/key/mine"))

        func versions() throws -> [String?] {
            let program = try ada.program(server)
            return try Self.records.map { expect(200, try program.get($0[1])).header("etag") }
        }
        let stored = try versions()
        let after = try tryEverything()
        #expect(before.count == after.count && after.count > 3 * CommandTable.rows.count)
        for (without, with) in zip(before, after) { #expect(without == with) }
        #expect(try ada.requests(server) == Self.records.count)
        #expect(try versions() == stored)
        #expect(try hers.call("DBSIZE") == "\(Self.records.count)")
        #expect(!server.log.contains("treasure") && !server.log.contains(ada.key))
        print("answers compared: \(after.count)")
    }

    @Test func `the admin's FLUSHDB in their own space spares the shared one, also after a kill`()
        throws
    {
        let first = try Server.start(environment: ["ADMIN_PASSWORD=root"])
        defer { withExtendedLifetime(first) {} }
        let admin = Caller(try first.connect(), try first.token("admin", "root"))
        expect(201, try admin.put("/key/kept", "1"))
        let made = try admin.post("/apikeys", #"{"name":"k","scopes":["read","write","admin"]}"#)
        let redis = try RESPCaller(first)
        #expect(try redis.call("AUTH", made.json?["key"]?.string ?? "") == "OK")
        let pairs: [String] = (0..<40_000).map { "\($0)" }
        #expect(try redis.call(["MSET"] + pairs) == "OK")
        #expect(try redis.call("FLUSHDB") == "OK")
        first.crash()
        expect(200, try Server.start(directory: first.directory).request("GET", "/key/kept"))
    }

    private static func commands(_ server: Server, _ login: [String]) throws -> [String] {
        func connect(_ login: [String]) throws -> RESPCaller {
            let redis = try RESPCaller(server)
            if !login.isEmpty { #expect(try redis.call(["AUTH"] + login) == "OK") }
            return redis
        }
        func filled(_ command: [String], _ arity: Int) -> [String] {
            command
                + (command.count..<max(command.count, abs(arity))).map {
                    $0 == command.count ? "hers" : "9"
                }
        }
        let cleaner = try connect(login.count == 1 ? login : ["admin", "root"])
        let clean = ["DEL", "mine", "9"] + records.map { $0[1] }
        var replies: [String] = []
        for row in CommandTable.rows {
            var tries = row.subcommands.map { filled([row.name, $0.name], $0.arity) }
            tries.append(
                row.command.flatMap(`Who may see a record`.sample) ?? filled([row.name], row.arity))
            for command in tries {
                _ = try cleaner.call(clean)
                let redis = try connect(login)
                // In a transaction no command waits.
                let waits = row.flags.contains(.blocking)
                if waits { _ = try (redis.call("MULTI"), redis.call(command)) }
                let reply = try redis.call(waits ? ["EXEC"] : command)
                #expect(!reply.contains("treasure"), "\(command)")
                // These show clocks, connections and sums over the whole node.
                let varies =
                    [.server, .connection, .cluster, .pubsub].contains(row.group)
                    && row.command != .dbsize && !command.contains("usage")
                replies.append("\(command): \(varies ? "" : reply)")
            }
        }
        _ = try cleaner.call(clean)
        return replies + [try connect(login).call("INFO", "keyspace")]
    }

    private static func routes(_ server: Server, _ token: String?, keyID: String) throws -> [String]
    {
        let paths = try #require(try server.request("GET", "/openapi.json").json?["paths"])
        let names = try #require(paths.names)
        var replies: [String] = []
        for path in names.filter({ $0 != "/logout" }) + ["/logout"] {
            for method in ["get", "post", "patch", "put", "delete"]
            where paths[path]?[method] != nil {
                for table in path.contains("{table}") ? ["default", "ada", "v1", "_apikeys"] : [""]
                {
                    let values = ["{table}": table, "{user}": "ada", "{id}": keyID]
                    let parts = path.split(separator: "/").map(String.init)
                    var target =
                        "/"
                        + parts.map { values[$0] ?? ($0.hasPrefix("{") ? "hers" : $0) }.joined(
                            separator: "/")
                    if path == "/subscribe" { target += "?topic=default/hers" }
                    let caller = Caller(try server.connect(), token)
                    if parts.contains("subscribe") {
                        let feed = try Feed(caller.client, target, caller.credentials)
                        replies.append("\(target): \(feed.head.status)")
                        feed.close()
                        continue
                    }
                    let body =
                        parts.last == "keys"
                        ? #"["hers"]"# : parts.contains("key") ? #"{"value":1}"# : "{}"
                    let reply = try caller.client.request(
                        method.uppercased(), target, caller.credentials,
                        body: ["get", "delete"].contains(method) ? "" : body)
                    #expect(
                        !reply.text.contains("treasure") && !reply.text.contains("of ada"),
                        "\(target)")
                    let counts = ["total_keys", "tables"].map { reply.json?[$0]?.int }
                    let size = reply.json?.elements?.count ?? reply.json?.names?.count
                    let shown: [String?] = [
                        reply.errorMessage, reply.header("quota-keys-remaining"),
                    ]
                    replies.append(
                        "\(method) \(target): \(reply.status) \(counts + [size]) \(shown)")
                }
            }
        }
        return replies
    }
}
