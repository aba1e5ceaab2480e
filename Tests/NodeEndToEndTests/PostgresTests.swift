import Glibc
import TestClient
import Testing

/// What only `DATABASE_URL` has. `The service` runs on this store, too.
@Suite(.serialized, .needsPostgres) struct `Accounts in PostgreSQL` {
    private static func start(_ url: String, directory: String? = nil) throws -> Server {
        try Server.start(
            `The service`.options + ["--shards", "2", "--signup", "open", "--test-routes"],
            directory: directory,
            environment: [
                "DATABASE_URL=\(url)", "JWT_SECRET=\(TableNode.jwtSecret)", "ADMIN_PASSWORD=root",
            ])
    }

    @Test func `a node that can't use the database says why in one line, without the password`()
        throws
    {
        func complaint(_ url: String, directory: String? = nil) throws -> String {
            let ran = try Server.run(
                ["127.0.0.1:0", "--log-level", "error"], directory: directory,
                environment: ["DATABASE_URL=\(url)"])
            #expect(ran.exit == .code(1) && ran.logLines.count == 1, "\(ran)")
            #expect(!ran.logLines.joined().contains("hunter2"))
            return ran.logLines.joined()
        }
        #expect(try complaint("postgres://u:hunter2@127.0.0.1:1/d").contains("refused"))
        #expect(try complaint("postgres://u:hunter2%zz@127.0.0.1:1/d").contains("percent-encode"))
        let postgres = try ServiceConfig.postgres()
        let url = try postgres.makeDatabase(isMigrated: false)
        #expect(try complaint(url).contains("run needletail migrate"))
        let runs = try atOnce(3) { _ in
            try Server.run(["migrate"], environment: ["DATABASE_URL=\(url)"])
        }
        #expect(runs.allSatisfy { $0.exit == .code(0) }, "\(runs)")
        #expect(runs.count { $0.output.contains("already") } == 2)

        let alone = try Server.start()
        _ = try alone.token("ada", "a secret")
        alone.drain()
        #expect(try complaint(url, directory: alone.directory).contains("already has accounts"))
        withExtendedLifetime(alone) {}
        try postgres.query("INSERT INTO needletail.migrations VALUES (1000)", in: url)
        #expect(try complaint(url).contains("newer"))
    }

    @Test func `nodes on one database have the same users, keys and usage`() throws {
        let url = try ServiceConfig.postgres().makeDatabase()
        let (one, two) = (try Self.start(url), try Self.start(url))
        let clients = [try one.connect(), try two.connect()]
        for wishes in [[("eve", "a"), ("eve", "b")], [("fay", "same"), ("gus", "SAME")]] {
            let replies = try atOnce(2) {
                let (name, mail) = wishes[$0]
                return try clients[$0].request(
                    "POST", "/signup",
                    body:
                        #"{"email":"\#(mail)@example.org","username":"\#(name)","password":"12345678"}"#,
                    withinMs: 60_000)
            }
            #expect(replies.map(\.status).sorted() == [201, 409])
        }
        let ada = try Tenant("ada", on: one)
        #expect(try becomes { try ada.program(two).put("k", "v").status == 200 })
        expect(200, try ada.program(one).put("k", "v"))
        #expect(try ada.caller(two).delete("/apikeys/\(ada.keyID)").status == 204)
        #expect(try becomes { try Caller(try one.connect(), ada.key).get("/usage").status == 401 })
        one.drain()
        #expect(try ada.requests(two) == 2)

        expect(
            200, try ada.caller(two).post("/password", #"{"secret":"a secret","new_secret":"new"}"#)
        )
        let admin = Caller(try two.connect(), try two.token("admin", "root"))
        expect(200, try admin.delete("/admin/users/eve"))
        let three = try Self.start(url)
        expect(401, try three.login("ada", "a secret"))
        expect(200, try three.login("ada", "new"))
        expect(401, try three.login("eve", "12345678"))
    }

    @Test func `what an operator changes with SQL holds on a running node`() throws {
        let postgres = try ServiceConfig.postgres()
        let url = try postgres.makeDatabase()
        let server = try Self.start(url)
        let ada = try Tenant("ada", on: server)
        let (caller, program) = (try ada.caller(server), try ada.program(server))
        let odd = #"'); DROP TABLE x; -- \"ü\" \\"#
        expect(201, try caller.post("/apikeys", #"{"name":"\#(odd)"}"#))
        #expect(try caller.get("/apikeys").text.contains(odd))
        expect(400, try caller.post("/apikeys", #"{"name":"a\u0000"}"#))
        #expect(try !postgres.query("TABLE needletail.api_keys", in: url).contains(ada.key))

        try postgres.query(#"UPDATE needletail.api_keys SET scopes = '["read"]'"#, in: url)
        #expect(try becomes { try program.put("k", "v").status == 403 })
        // The node misses this change, finds the gap and reads everything.
        try postgres.query(
            """
            DELETE FROM needletail.api_keys; DELETE FROM needletail.changes;
            UPDATE needletail.accounts SET state = state
            """, in: url)
        #expect(try becomes { try program.get("k").status == 401 })
        try postgres.query("UPDATE needletail.accounts SET state = 'inactive'", in: url)
        #expect(try becomes { try caller.get("/apikeys").status == 401 })
        #expect(throws: StartError.self) {
            try postgres.query("DELETE FROM needletail.accounts", in: url)
        }
        #expect(!server.log.contains("database unreachable"), "\(server.log)")
    }

    @Test func `a node whose copy is out of date does not confirm a ban that it has not stored`()
        throws
    {
        let postgres = try ServiceConfig.postgres()
        let url = try postgres.makeDatabase()
        let server = try Self.start(url)
        _ = try server.token("ada", "a secret")
        let admin = Caller(try server.connect(), try server.token("admin", "root"))
        let ban = { try admin.request("PATCH", "/admin/users/ada", #"{"is_active":false}"#) }
        expect(200, try ban())
        expect(200, try ban())
        try postgres.query(
            """
            ALTER TABLE needletail.accounts DISABLE TRIGGER note_change;
            UPDATE needletail.accounts SET state = 'active';
            ALTER TABLE needletail.accounts ENABLE TRIGGER note_change
            """, in: url)
        expect(503, try ban())
        try postgres.query("UPDATE needletail.accounts SET state = state", in: url)
        try eventually { try ban().status == 200 }
        #expect(try postgres.query("TABLE needletail.accounts", in: url).contains("inactive"))
    }

    @Test func `keys can be revoked while the database rejects usage, which is saved later`() throws
    {
        let postgres = try ServiceConfig.postgres()
        let url = try postgres.makeDatabase()
        try postgres.query("ALTER TABLE needletail.usage ADD CONSTRAINT no CHECK (false)", in: url)
        let server = try Self.start(url)
        let ada = try Tenant("ada", on: server)
        expect(200, try ada.program(server).put("k", "v"))
        // Usage is saved at intervals.
        try server.advanceClock(ms: 60_000)
        #expect(becomes(withinMs: 60_000) { server.log.contains("usage not saved") })
        #expect(try ada.caller(server).delete("/apikeys/\(ada.keyID)").status == 204)
        try postgres.query("ALTER TABLE needletail.usage DROP CONSTRAINT no", in: url)
        server.drain()
        let bill = """
            SELECT name, sum(reads + writes + deletes) FROM needletail.usage
            JOIN needletail.accounts ON id = user_id WHERE period = 'day' GROUP BY name
            """
        #expect(try postgres.query(bill, in: url).contains("ada|1"))
    }

    /// Only SQL can give a key less than a day.
    @Test func `a key that expires ends its Redis connection, too`() throws {
        let postgres = try ServiceConfig.postgres()
        let url = try postgres.makeDatabase()
        let server = try Self.start(url)
        let ada = try Tenant("ada", on: server)
        try postgres.query("UPDATE needletail.api_keys SET expires_at = now() + '10 min'", in: url)
        try eventually {
            let key = try ada.caller(server).get("/apikeys").json?["api_keys"]?[0]
            return key?["expires_at"]?.text ?? "null" != "null"
        }
        let redis = try ada.redis(server)
        try server.advanceClock(ms: 5 * 60_000)
        #expect(try redis.call("GET", "k") == "nil")
        try server.advanceClock(ms: 5 * 60_000)
        #expect(becomes { (try? redis.call("GET", "k")) != "nil" })
        #expect(server.isHealthy)
    }

    @Test
    func `while the database is stopped and started under load, keys work and nothing is lost`()
        throws
    {
        let postgres = try PostgresServer()
        let url = try postgres.makeDatabase()
        let server = try Self.start(url)
        let ada = try Tenant("ada", on: server)
        let programs = try (0..<2).map { _ in try ada.program(server) }
        let (creator, caller) = (try ada.caller(server), try ada.caller(server))
        let isOver = Guarded(false)
        let due = Guarded<[String: Int]>([:])

        @Sendable func interrupt() throws -> [Int] {
            defer { isOver.withLock { $0 = true } }
            var statuses: [Int] = []
            for signal in [SIGQUIT, SIGINT] {
                let made = due.withLock { $0.count }
                _ = becomes { due.withLock { $0.count } > made + 3 }
                postgres.stop(signal)
                let signUp = { try caller.post("/auth/new-\(signal)", #"{"secret":"s"}"#) }
                statuses += [
                    try caller.post("/apikeys", #"{"name":"k"}"#),
                    try caller.delete("/apikeys/\(ada.keyID)"), try caller.get("/usage"),
                    try signUp(),
                ].map {
                    $0.text.contains("database") && $0.header("retry-after") != nil ? $0.status : 0
                }
                statuses.append(try caller.post("/auth/ada", #"{"secret":"a secret"}"#).status)
                try postgres.start()
                _ = try becomes { try caller.get("/usage").status == 200 }
                statuses.append(try signUp().status)
            }
            return statuses
        }
        /// Keeps one key in four, up to a number that a user may have.
        @Sendable func makeKey() throws -> Int {
            let made = try creator.post("/apikeys", #"{"name":"k"}"#)
            guard let key = made.json?["key"]?.string, let id = made.json?["id"]?.string else {
                return made.status
            }
            if due.withLock({ $0.count % 4 == 0 && $0.count < 200 }) {
                due.withLock { $0[key] = 200 }
            } else if try creator.delete("/apikeys/\(id)").status == 204 {
                due.withLock { $0[key] = 401 }
            }
            return made.status
        }
        let statuses = try atOnce(4) { number -> [Int] in
            if number == 3 { return try interrupt() }
            var statuses: [Int] = []
            while !isOver.withLock({ $0 }) {
                statuses.append(
                    try number == 2
                        ? makeKey() : programs[number].put("\(statuses.count % 8)", "v").status)
                nap()
            }
            return statuses
        }
        let round = [503, 503, 503, 503, 200, 200]
        #expect(statuses[3] == round + round)
        #expect(Set(statuses[2]).subtracting([503]) == [201])
        #expect(Set(statuses[0] + statuses[1]) == [200])
        #expect(server.logLines.count { $0.contains("database unreachable") } == 2, "\(server.log)")
        server.drain()

        // This node has nothing but the database.
        let fresh = try Self.start(url)
        let writes = statuses[0].count + statuses[1].count
        #expect(try ada.requests(fresh) == writes)
        let client = try fresh.connect()
        for (key, status) in due.withLock({ $0 }) {
            expect(status, try Caller(client, key).get("/v1/kv"))
        }
        print("across two outages: \(writes) writes, \(due.withLock { $0.count }) keys")
        withExtendedLifetime(postgres) {}
    }
}
