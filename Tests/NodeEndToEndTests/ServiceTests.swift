import Glibc
import TestClient
import Testing

/// Accounts with an e-mail address, API keys, and a space of one's own.
@Suite(.serialized) struct `The service` {
    /// The rate of `/v1` is for people, not for tests.
    static let options = ["--rate", "1000000/s,1000000"]

    @Test(arguments: ServiceConfig.all)
    func `a stranger signs up, makes a key, stores something and finds it again`(
        _ config: ServiceConfig
    ) throws {
        let home = try Server.temporaryDirectory()
        defer { Server.removeTree(home) }
        var server = try config.start(Self.options, directory: home + "/data")
        let ada = try server.connect()
        let signup = expect(
            201,
            try ada.request(
                "POST", "/signup",
                body: #"{"email":"Ada@example.org","username":"ada","password":"correct horse"}"#,
                withinMs: 30_000))
        #expect(signup.json?.names == ["id", "email", "username", "is_active", "created_at"])
        let login = expect(
            200,
            try ada.request(
                "POST", "/login", body: #"{"email":"ada@EXAMPLE.org","password":"correct horse"}"#,
                withinMs: 30_000))
        #expect(
            login.json?.names == [
                "access_token", "refresh_token", "token_type", "expires_in", "user",
            ])
        #expect(login.json?["token_type"]?.string == "Bearer")
        #expect(login.json?["user"]?.text == signup.text)
        #expect(login.header("cache-control")?.contains("no-store") == true)
        let token = try #require(login.json?["access_token"]?.string)
        let caller = Caller(try server.connect(), token)
        let made = expect(201, try caller.post("/apikeys", #"{"name":"my program"}"#))
        let key = try #require(made.json?["key"]?.string)
        #expect(key.hasPrefix("ntl_") && key.utf8.count == 47)
        #expect(made.json?["key_prefix"]?.string == String(key.prefix(12)))
        #expect(made.json?["scopes"]?.strings == ["read", "write"])
        #expect(made.json?["is_active"]?.bool == true)
        #expect(made.header("cache-control")?.contains("no-store") == true)

        let program = Program(try server.connect(), key)
        for number in 0..<8 {
            let put = expect(
                200, try program.put("page-\(number)", "<b>\(number)</b>", "text/html"))
            #expect(put.json?.names == ["success", "key", "primary_node", "replicas"])
            #expect(put.json?["key"]?.string == "page-\(number)")
        }
        server.crash()
        server = try config.start(Self.options, directory: home + "/data")

        let again = Program(try server.connect(), key)
        for number in 0..<8 {
            let got = expect(200, try again.get("page-\(number)"))
            #expect(got.text == "<b>\(number)</b>")
            #expect(got.header("content-type") == "text/html")
            #expect(got.header("x-content-type-options") == "nosniff")
            #expect(got.header("content-security-policy")?.contains("sandbox") == true)
        }
        // The key is in no file.
        let listed = expect(200, try Caller(try server.connect(), token).get("/apikeys"))
        #expect(listed.json?["count"]?.int == 1)
        #expect(!listed.text.contains(key))
        let usedAt = listed.json?["api_keys"]?[0]?["last_used_at"]?.string
        for date in [usedAt, made.json?["created_at"]?.string, signup.json?["created_at"]?.string] {
            #expect(date?.filter { !$0.isNumber } == "--T::.Z")
        }
    }

    @Test(arguments: ServiceConfig.all)
    func `bytes come back as they were sent, of every size`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.program("bytes")
        for size in [0, 1, 2000, 16 * 1024 + 1, 70_000, 1 << 20] {
            let bytes = (0..<size).map { UInt8(truncatingIfNeeded: $0 &* 31 &+ size) }
            let sent = try ada.client.request(
                "PUT", "/v1/kv/b\(size)", ada.credentials + "Content-Type: image/png\r\n",
                body: bytes)
            expect(200, sent)
            let got = expect(200, try ada.get("b\(size)"))
            #expect(got.body == bytes, "\(size) bytes")
            #expect(got.header("content-type") == "image/png")
            let head = try ada.client.request("HEAD", "/v1/kv/b\(size)", ada.credentials)
            #expect(head.status == 200 && head.header("content-length") == "\(size)")
        }
        // Nothing was said of these.
        expect(200, try ada.client.request("PUT", "/v1/kv/plain", ada.credentials, body: "x"))
        #expect(try ada.get("plain").header("content-type") == "application/octet-stream")
        let tag = try #require(try ada.get("plain").header("etag"))
        let unchanged = try ada.client.request(
            "GET", "/v1/kv/plain", ada.credentials + "If-None-Match: \(tag)\r\n")
        #expect(unchanged.status == 304)
        let guarded = try ada.client.request(
            "PUT", "/v1/kv/plain", ada.credentials + "If-None-Match: *\r\n", body: "y")
        #expect(guarded.status == 412)
    }

    @Test(arguments: ServiceConfig.all)
    func `keys are listed in pages, expire and are deleted`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.program("pages")
        #expect(expect(200, try ada.client.request("GET", "/v1/kv", ada.credentials)).text == "[]")
        for key in ["a/1", "a/2", "a/3", "b"] { expect(200, try ada.put(key, "x")) }
        let page = expect(
            200, try ada.client.request("GET", "/v1/kv?prefix=a/&limit=2", ada.credentials))
        #expect(page.json?.strings == ["a/1", "a/2"])
        let link = try #require(page.header("link"))
        let next = String(link.dropFirst().prefix { $0 != ">" })
        let rest = expect(200, try ada.client.request("GET", next, ada.credentials))
        #expect(rest.json?.strings == ["a/3"])
        expect(200, try ada.client.request("GET", "/v1/kv/a%2F1", ada.credentials))

        expect(200, try ada.client.request("DELETE", "/v1/kv/b", ada.credentials))
        expect(200, try ada.client.request("DELETE", "/v1/kv/b", ada.credentials))
        #expect(expect(404, try ada.get("b")).errorMessage == "Key not found")

        expect(200, try ada.client.request("PUT", "/v1/kv/s?ttl=50ms", ada.credentials, body: "x"))
        try eventually { try ada.get("s").status != 200 }
        expect(404, try ada.get("s"))
        for query in ["?ttl=never", "?ttl=-1", "?ttl=", "?expires=5"] {
            expect(
                400, try ada.client.request("PUT", "/v1/kv/s\(query)", ada.credentials, body: "x"),
                query)
        }
        for (consistency, status) in [("strong", 200), ("eventual", 200), ("maybe", 400)] {
            expect(
                status,
                try ada.client.request(
                    "PUT", "/v1/kv/c", ada.credentials + "X-Consistency: \(consistency)\r\n",
                    body: "x"))
        }
    }

    /// Every way to a record, for a neighbour and for an anonymous client, with the same key in
    /// each space.
    @Test(arguments: ServiceConfig.all)
    func `nobody finds anything in another's space`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.program("ada")
        let bob = try node.program("bob")
        expect(200, try ada.put("k", "the treasure"))
        expect(404, try bob.get("k"))
        #expect(try bob.client.request("GET", "/v1/kv", bob.credentials).text == "[]")
        expect(200, try bob.put("k", "his own"))
        expect(200, try bob.client.request("DELETE", "/v1/kv/k", bob.credentials))
        #expect(expect(200, try ada.get("k")).text == "the treasure")

        let anonymous = try node.server.connect()
        for method in ["GET", "PUT", "DELETE"] {
            expect(401, try anonymous.request(method, "/v1/kv/k", "Content-Length: 0\r\n"))
        }
        expect(401, try anonymous.request("GET", "/v1/kv"))
        expect(401, try anonymous.request("GET", "/v1/subscribe/k"))
        expect(401, try anonymous.request("GET", "/v1/kv/k", "X-API-Key: ntl_nonsense\r\n"))
        // No table of the shared space is hers, whoever asks.
        for caller in [nil, bob.credentials, ada.credentials] {
            for path in [
                "/key/k", "/default/key/k", "/default/keys", "/default/store", "/v1/key/k",
                "/v1/keys", "/v1/store", "/_own/keys", "/default/subscribers/k",
            ] {
                let reply = try anonymous.request("GET", path, caller ?? "")
                #expect(!reply.text.contains("treasure"), "\(path)")
                #expect(!reply.text.contains("\"k\""), "\(path)")
            }
        }
        func figures() throws -> [Int?] {
            let stats = try anonymous.request("GET", "/stats").json
            return [stats?["total_keys"]?.int, stats?["tables"]?.int]
        }
        let before = try figures()
        let newcomer = try node.program("newcomer")
        for key in 0..<5 { expect(200, try newcomer.put("\(key)", "x")) }
        #expect(try figures() == before)
        let redis = try RESPCaller(node.server)
        for command in [["KEYS", "*"], ["GET", "k"], ["SCAN", "0"], ["RANDOMKEY"], ["DBSIZE"]] {
            #expect(!(try redis.call(command)).contains("treasure"), "\(command)")
        }
    }

    @Test(arguments: ServiceConfig.all)
    func `a key may do what its scopes and topics say`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.login("scopes")
        let all = try node.program("scopes")
        expect(200, try all.put("alerts/fire", "none"))
        expect(200, try all.put("diary", "private"))

        let reader = try node.program(ada, #"{"name":"r","scopes":["read"]}"#)
        expect(200, try reader.get("diary"))
        expect(403, try reader.put("diary", "x"))
        expect(403, try reader.client.request("DELETE", "/v1/kv/diary", reader.credentials))

        let writer = try node.program(ada, #"{"name":"w","scopes":["write"]}"#)
        expect(403, try writer.get("diary"))
        expect(200, try writer.put("diary", "private"))

        // May only publish to alerts/*.
        let siren = try node.program(ada, #"{"name":"siren","write":["alerts/*"]}"#)
        expect(200, try siren.put("alerts/fire", "run"))
        expect(403, try siren.put("diary", "x"))
        expect(403, try siren.get("alerts/fire"))
        expect(403, try siren.client.request("GET", "/v1/kv", siren.credentials))
        let shared = Caller(try node.server.connect(), siren.key)
        expect(201, try shared.put("/alerts/key/\(node.name("fire"))", "1"))
        expect(403, try shared.put("/\(node.name("other"))/key/k", "1"))
        #expect(expect(200, try all.get("alerts/fire")).text == "run")
        #expect(expect(200, try all.get("diary")).text == "private")
    }

    @Test(arguments: ServiceConfig.all)
    func `a deleted key opens nothing from then on, its streams neither`(
        _ config: ServiceConfig
    ) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.login("deleted")
        let made = expect(201, try ada.post("/apikeys", #"{"name":"short-lived"}"#))
        let id = try #require(made.json?["id"]?.string)
        let key = try #require(made.json?["key"]?.string)
        // On several connections, so that each shard has met it.
        let programs = try (0..<4).map { _ in Program(try node.server.connect(), key) }
        for program in programs { expect(200, try program.put("k", "v")) }
        let feed = try Feed(
            try node.server.connect(), "/v1/subscribe/k", programs[0].credentials)
        #expect(feed.isOpen)
        let neighbour = try node.login("neighbour")
        expect(404, try neighbour.delete("/apikeys/\(id)"))
        #expect(try ada.delete("/apikeys/\(id)").status == 204)
        for program in programs { expect(401, try program.get("k")) }
        expect(404, try ada.delete("/apikeys/\(id)"))
        // A key can't make keys, whatever its scopes are.
        let other = try node.program(ada, #"{"name":"other"}"#)
        expect(403, try Caller(try node.server.connect(), other.key).post("/apikeys", "{}"))
        expect(403, try Caller(try node.server.connect(), other.key).get("/apikeys"))
    }

    @Test(arguments: ServiceConfig.all)
    func `what is wrong with a sign-up or a key is said by its name`(_ config: ServiceConfig) throws
    {
        let node = try ServiceNode.shared(config)
        let ada = try node.login("said")
        let client = try node.server.connect()
        for (body, fragment) in [
            ("", "JSON"), ("[]", "JSON"),
            (#"{"email":"x","username":"x1","password":"12345678"}"#, "email"),
            (#"{"email":"a b@c.de","username":"x1","password":"12345678"}"#, "email"),
            (#"{"email":"a@localhost","username":"x1","password":"12345678"}"#, "email"),
            (#"{"email":"a@b.de","username":"_x","password":"12345678"}"#, "username"),
            (#"{"email":"a@b.de","username":"x1","password":"1234567"}"#, "password"),
            (#"{"email":"a@b.de","username":"x1","password":12345678}"#, "password"),
            (#"{"email":"a@b.de","username":"x1","password":"12345678","role":"admin"}"#, "role"),
        ] {
            let reply = expect(400, try client.request("POST", "/signup", body: body), body)
            #expect(reply.errorMessage?.contains(fragment) == true, "\(body): \(reply.text)")
        }
        for (body, fragment) in [
            ("{}", "name"), (#"{"name":""}"#, "name"),
            (#"{"name":"x","scopes":["root"]}"#, "scopes"),
            (#"{"name":"x","scopes":[]}"#, "scopes"),
            (#"{"name":"x","expires_in_days":0}"#, "expires"),
            (#"{"name":"x","expires_in_days":"1"}"#, "expires"),
            (#"{"name":"x","read":"a"}"#, "topics"),
            (#"{"name":"x","ttl":1}"#, "ttl"),
        ] {
            let reply = expect(400, try ada.post("/apikeys", body), body)
            #expect(reply.errorMessage?.contains(fragment) == true, "\(body): \(reply.text)")
        }
        expect(403, try ada.post("/apikeys", #"{"name":"x","scopes":["admin"]}"#))
        expect(404, try ada.delete("/apikeys/nonsense"))
    }

    @Test(arguments: ServiceConfig.all)
    func `names and addresses have one owner, however many want them at once`(
        _ config: ServiceConfig
    ) throws {
        let node = try ServiceNode.shared(config)
        let name = node.name("race")
        @Sendable func signUp(_ user: String, _ email: String) throws -> Reply {
            try node.server.connect().request(
                "POST", "/signup",
                body: #"{"email":"\#(email)","username":"\#(user)","password":"the same secret"}"#,
                withinMs: 60_000)
        }
        let byName = try atOnce(6) { try signUp(name, "\(name)-\($0)@example.org") }
        #expect(byName.map(\.status).sorted() == [201, 409, 409, 409, 409, 409])
        let byMail = try atOnce(6) { try signUp("\(name)-\($0)", "\(name)@example.org") }
        #expect(byMail.map(\.status).sorted() == [201, 409, 409, 409, 409, 409])
        #expect(byMail.first { $0.status == 409 }?.errorMessage?.contains("e-mail") == true)
        // One identity: the name logs in by /auth, too, and whoever has it there has it here.
        expect(200, try node.server.login(name, "the same secret"))
        expect(409, try signUp(name, "else-\(name)@example.org"))
        expect(409, try signUp("admin", "root-\(name)@example.org"))
        let other = node.name("auth")
        expect(200, try node.server.login(other, "another secret"))
        expect(409, try signUp(other, "\(other)@example.org"))
        let byUser = try node.server.connect().request(
            "POST", "/login", body: #"{"username":"\#(other)","password":"another secret"}"#,
            withinMs: 30_000)
        expect(200, byUser)
        for body in [
            #"{"email":"\#(name)@example.org","password":"wrong"}"#,
            #"{"email":"nobody-\#(name)@example.org","password":"the same secret"}"#,
        ] {
            expect(
                401,
                try node.server.connect().request("POST", "/login", body: body, withinMs: 30_000))
        }
    }

    @Test(arguments: ServiceConfig.all)
    func `a refresh token works once, and twice ends the login`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let name = node.name("refresh")
        expect(200, try node.server.login(name, "a secret"))
        let client = try node.server.connect()
        func logIn() throws -> JSON {
            try #require(
                expect(
                    200,
                    try client.request(
                        "POST", "/login", body: #"{"username":"\#(name)","password":"a secret"}"#,
                        withinMs: 30_000)
                ).json)
        }
        func renew(_ tokens: JSON) throws -> Reply {
            let token = try #require(tokens["refresh_token"]?.string)
            return try client.request(
                "POST", "/token/refresh", body: #"{"refresh_token":"\#(token)"}"#)
        }
        func works(_ tokens: JSON) throws -> Bool {
            let token = try #require(tokens["access_token"]?.string)
            return try Caller(try node.server.connect(), token).get("/apikeys").status == 200
        }
        let first = try logIn()
        let second = try #require(expect(200, try renew(first)).json)
        let third = try #require(expect(200, try renew(second)).json)
        #expect(try works(first) && works(second) && works(third))
        // Somebody has a copy.
        expect(401, try renew(first))
        #expect(try !works(first) && !works(second) && !works(third))
        expect(401, try renew(third))
        // Another login of hers goes on, until she ends it.
        let other = try logIn()
        #expect(try works(other))
        let token = try #require(other["access_token"]?.string)
        expect(200, try Caller(try node.server.connect(), token).post("/logout", "{}"))
        expect(401, try renew(other))
        for token in [first["access_token"]?.string ?? "", "x", ""] {
            expect(
                401,
                try client.request(
                    "POST", "/token/refresh", body: #"{"refresh_token":"\#(token)"}"#))
        }
        expect(400, try client.request("POST", "/token/refresh", body: "{}"))
        // A refresh token opens nothing by itself.
        let refresh = try #require(try logIn()["refresh_token"]?.string)
        expect(401, try Caller(try node.server.connect(), refresh).get("/apikeys"))
    }

    @Test(arguments: ServiceConfig.all)
    func `lists, streams, refusals and a look at this node's copy count as requests`(
        _ config: ServiceConfig
    ) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.program("counted")
        expect(200, try ada.put("k", "v"))
        #expect(expect(200, try ada.get("k?local=1")).text == "v")
        expect(400, try ada.get("k?local=perhaps"))
        expect(400, try ada.put("k?ttl=never", "v"))
        expect(200, try ada.client.request("GET", "/v1/kv", ada.credentials))
        #expect(try Feed(try node.server.connect(), "/v1/subscribe/k", ada.credentials).isOpen)
        #expect(
            try becomes {
                let total = try ada.client.request("GET", "/usage/stats", ada.credentials).json?[
                    "total"]
                return ["writes", "reads", "failures"].map { total?[$0]?.int } == [1, 3, 2]
            })
    }

    @Test func `a pipeline of reads is answered, limited and counted like single ones`() throws {
        let server = try Server.start(["--rate", "1/h,14"])
        let ada = try Tenant("ada", on: server).program(server)
        let bob = try Tenant("bob", on: server).program(server)
        expect(200, try ada.put("k", "hers", "text/plain"))
        expect(200, try bob.put("k", "his"))
        let single = expect(200, try ada.get("k"))
        func pipeline(_ reads: [(Program, String)]) throws -> [Reply] {
            try ada.client.send(
                reads.map { "GET /v1/kv/\($1) HTTP/1.1\r\nHost: t\r\n\($0.credentials)\r\n" }
                    .joined())
            return try reads.map { _ in try ada.client.reply() }
        }
        let (hers, his) = ((ada, "k"), (bob, "k"))
        let mixed = try pipeline([hers, hers, (ada, "none"), hers, his, his, his, hers])
        #expect(
            mixed.map { $0.status == 200 ? $0.text : "" } == [
                "hers", "hers", "", "hers", "his", "his", "his", "hers",
            ])
        for name in ["etag", "content-type", "content-security-policy", "x-content-type-options"] {
            #expect(mixed[1].header(name) == single.header(name))
        }
        // Ada has made 8 of her 14 requests.
        let statuses = try pipeline(Array(repeating: hers, count: 8)).map(\.status)
        #expect(statuses == [200, 200, 200, 200, 200, 200, 429, 429])
        let total = try bob.client.request("GET", "/usage/stats", bob.credentials).json?["total"]
        #expect(total?["reads"]?.int == 3 && total?["bytes_out"]?.int == 9)
    }

    @Test func `a hundred requests a minute are allowed, ten of them at once`() throws {
        let server = try Server.start()
        let token = try server.token("ada", "a secret")
        let made = expect(
            201, try Caller(try server.connect(), token).post("/apikeys", #"{"name":"k"}"#))
        let program = Program(try server.connect(), try #require(made.json?["key"]?.string))
        // In one packet, so that the allowance has no time to grow again.
        let request = Client.requestBytes("GET", "/v1/kv/k", program.credentials)
        try program.client.send((0..<14).flatMap { _ in request })
        let replies = try (0..<14).map { _ in try program.client.reply() }
        let statuses = replies.map(\.status)
        #expect(statuses.prefix(10).allSatisfy { $0 == 404 }, "\(statuses)")
        let refusal = try #require(replies.first { $0.status == 429 }, "\(statuses)")
        #expect(refusal.header("ratelimit-limit") == "10")
        #expect(refusal.header("retry-after") != nil)
        // Tables have no limit unless somebody asks for one.
        let caller = Caller(try server.connect(), token)
        for _ in 0..<30 { expect(404, try caller.get("/t/key/k")) }
    }

    @Test(arguments: ServiceConfig.all)
    func `everybody sees what they have used, also after a restart`(_ config: ServiceConfig) throws
    {
        let home = try Server.temporaryDirectory()
        defer { Server.removeTree(home) }
        var server = try config.start(Self.options, directory: home + "/data")
        let token = try server.token("ada", "a secret")
        func stats() throws -> JSON {
            let caller = Caller(try server.connect(), token)
            return try #require(expect(200, try caller.get("/usage/stats")).json)
        }
        let caller = Caller(try server.connect(), token)
        for number in 0..<6 { expect(200, try caller.request("PUT", "/v1/kv/\(number)", "12345")) }
        for number in 0..<6 { expect(200, try caller.get("/v1/kv/\(number)")) }
        expect(404, try caller.get("/v1/kv/none"))
        expect(200, try caller.delete("/v1/kv/0"))
        for _ in 0..<2 {
            let total = try #require(try stats()["total"])
            #expect(total["requests"]?.int == 14 && total["reads"]?.int == 6, "\(total.text)")
            #expect(total["writes"]?.int == 6 && total["deletes"]?.int == 1)
            #expect(total["failures"]?.int == 1)
            #expect(total["bytes_in"]?.int == 30 && total["bytes_out"]?.int == 30)
            for period in ["hour", "day"] {
                let page = expect(
                    200, try Caller(try server.connect(), token).get("/usage?period=\(period)"))
                let sum = page.json?["usage"]?.elements?.compactMap { $0["requests"]?.int }
                #expect(sum?.reduce(0, +) == 14, "\(page.text)")
            }
            // Nobody else is told.
            let bob = Caller(try server.connect(), try server.token("bob", "his secret"))
            #expect(try bob.get("/usage/stats").json?["total"]?["requests"]?.int == 0)
            server.drain()
            server = try config.start(Self.options, directory: home + "/data")
        }
        expect(401, try server.connect().request("GET", "/usage"))
    }

    @Test(arguments: ServiceConfig.all)
    func `over RESP an API key opens the same space, and no other`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.program("resp-ada")
        let bob = try node.program("resp-bob")
        expect(200, try ada.put("k", "hers"))
        let redis = try RESPCaller(node.server)
        #expect(
            try redis.call("GET", "k") == "(nil)" || !(try redis.call("GET", "k").contains("hers")))
        #expect(try redis.call("AUTH", ada.key) == "OK")
        #expect(try redis.call("GET", "k").contains("hers"))
        #expect(try redis.call("SET", "n", "1") == "OK")
        #expect(try redis.call("SELECT", "flights").hasPrefix("-ERR the space of an API key"))
        #expect(try redis.call("SELECT", "default") == "OK")
        #expect(try redis.call("GET", "k") == "hers")
        #expect(try redis.call("SELECT", "1") == "OK")
        #expect(!(try redis.call("GET", "k").contains("hers")))
        #expect(expect(200, try ada.get("n")).text == "1")
        #expect(try redis.call("AUTH", bob.key) == "OK")
        #expect(!(try redis.call("GET", "k").contains("hers")))
        #expect(!(try redis.call("KEYS", "*").contains("k")))
        #expect(
            try redis.call("AUTH", "ntl_" + String(repeating: "A", count: 43)).hasPrefix(
                "-WRONGPASS"))
    }

    @Test(arguments: ServiceConfig.all)
    func `a listener hears of one's own keys only`(_ config: ServiceConfig) throws {
        let node = try ServiceNode.shared(config)
        let ada = try node.program("hears-ada")
        let bob = try node.program("hears-bob")
        let feed = try Feed(try node.server.connect(), "/v1/subscribe/k", ada.credentials)
        #expect(feed.isOpen)
        expect(200, try bob.put("k", "his"))
        expect(200, try ada.put("k", "hers"))
        let event = try #require(try feed.next())
        #expect(event.data.contains("hers") && !event.data.contains("his"), "\(event)")
    }
}

/// A program that has an API key.
struct Program: Sendable {
    let client: Client
    let key: String

    init(_ client: Client, _ key: String) {
        self.client = client
        self.key = key
    }

    var credentials: String { "X-API-Key: \(key)\r\n" }

    func get(_ name: String) throws -> Reply {
        try client.request("GET", "/v1/kv/\(name)", credentials)
    }

    func put(_ name: String, _ value: String, _ type: String = "text/plain") throws -> Reply {
        try client.request(
            "PUT", "/v1/kv/\(name)", credentials + "Content-Type: \(type)\r\n", body: value)
    }
}

/// A node without the rate of `/v1`, for users that each test makes for itself.
final class ServiceNode: @unchecked Sendable {
    let server: Server
    private static let nodes = Guarded<[ServiceConfig: ServiceNode]>([:])
    private let names = Guarded<(count: Int, tokens: [String: String])>((0, [:]))

    private init(_ config: ServiceConfig) throws {
        server = try config.start(`The service`.options)
    }

    static func shared(_ config: ServiceConfig) throws -> ServiceNode {
        try nodes.withLock { nodes in
            if let node = nodes[config], node.server.isHealthy { return node }
            if nodes.isEmpty { atexit { ServiceNode.nodes.withLock { $0.removeAll() } } }
            let node = try ServiceNode(config)
            nodes[config] = node
            return node
        }
    }

    /// A name that no other test uses.
    func name(_ about: String) -> String {
        names.withLock {
            $0.count += 1
            return "\(about)-\($0.count)"
        }
    }

    /// A user of this name, who is made if there is none.
    func login(_ user: String) throws -> Caller {
        let known = names.withLock { $0.tokens[user] }
        let token = try known ?? server.token(user, "the secret of \(user)")
        names.withLock { $0.tokens[user] = token }
        return Caller(try server.connect(), token)
    }

    func program(_ user: String) throws -> Program {
        try program(login(user), #"{"name":"everything"}"#)
    }

    func program(_ user: Caller, _ body: String) throws -> Program {
        let made = expect(201, try user.post("/apikeys", body))
        return Program(try server.connect(), made.json?["key"]?.string ?? "")
    }
}
