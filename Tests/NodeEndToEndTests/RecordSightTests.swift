import TestClient
import Testing
import Wire

/// Every way to a record, taken by everybody who may ask, under every rule that its table may have.
/// Nobody may learn of a record that the rule keeps from them.
@Suite struct `Who may see a record` {
    private enum Rule: String, CaseIterable {
        case everybody = "public"
        case authenticated, owner, granted, admin

        func shows(_ record: Whose, to asker: Who) -> Bool {
            switch self {
            case .everybody: true
            case .authenticated: asker != .nobody
            case .owner: asker == .admin || (asker == .alice && record == .alices)
            case .granted, .admin: asker == .admin
            }
        }
    }

    private enum Who: CaseIterable { case nobody, alice, bob, admin }

    private enum Whose { case alices, nobodys }

    // MARK: RESP

    /// What a command can tell of records. Each has its row in `verb(_:)`.
    private enum Verb {
        /// Tells something of the key it names, which is Alice's; `blank` is the answer where others
        /// are not refused.
        case reads([String], blank: String? = nil)
        /// Names keys of the table.
        case lists([String])
        /// Counts the records of the table.
        case counts([String])
        /// Changes a record that anybody may change, and tells something of what it was.
        case changes([String])
        /// Changes a record without telling what it was.
        case writes
        /// Is not about records.
        case other
    }

    /// Arguments with which a command reveals something of a record, if it can.
    static func sample(_ command: RESPCommand) -> [String]? {
        switch verb(command) {
        case .reads(let arguments, _), .lists(let arguments), .counts(let arguments),
            .changes(let arguments):
            arguments
        case .writes, .other: nil
        }
    }

    private static func verb(_ command: RESPCommand) -> Verb {
        switch command {
        case .get, .strlen, .exists, .type, .touch, .ttl, .pttl, .expiretime, .pexpiretime, .watch:
            .reads([command.rawValue, "hers"])
        case .getbit: .reads(["getbit", "hers", "1"])
        case .bitcount, .bitfieldRO: .reads([command.rawValue, "hers"])
        case .bitpos: .reads(["bitpos", "hers", "1"])
        case .lcs: .reads(["lcs", "hers", "hers"])
        case .memory: .reads(["memory", "usage", "hers"])
        case .sort, .sortRO: .reads([command.rawValue, "list", "ALPHA"])
        case .geopos, .geohash: .reads([command.rawValue, "zset", "a"])
        case .geodist: .reads(["geodist", "zset", "a", "b"])
        case .geosearch:
            .reads(["geosearch", "zset", "FROMMEMBER", "a", "BYRADIUS", "1", "km"])
        case .georadius, .georadiusRO: .reads([command.rawValue, "zset", "1", "1", "1", "km"])
        case .georadiusbymember, .georadiusbymemberRO:
            .reads([command.rawValue, "zset", "a", "1", "km"])
        case .mget: .reads(["mget", "hers"], blank: "[nil]")
        case .getrange, .substr: .reads([command.rawValue, "hers", "0", "-1"])
        case .object: .reads(["object", "encoding", "hers"])
        case .copy: .reads(["copy", "hers", "copied", "DB", "15"])
        case .llen: .reads(["llen", "list"])
        case .lrange: .reads(["lrange", "list", "0", "-1"])
        case .lindex: .reads(["lindex", "list", "0"])
        case .lpos: .reads(["lpos", "list", "a"])
        case .dump: .reads(["dump", "hers"])
        case .hget, .hexists, .hstrlen, .hmget: .reads([command.rawValue, "hash", "f"])
        case .hgetall, .hlen, .hkeys, .hvals, .hrandfield: .reads([command.rawValue, "hash"])
        case .httl, .hpttl, .hexpiretime, .hpexpiretime:
            .reads([command.rawValue, "hash", "FIELDS", "1", "f"])
        case .hscan: .reads(["hscan", "hash", "0"])
        case .smembers, .scard, .srandmember, .sinter, .sunion, .sdiff:
            .reads([command.rawValue, "set"])
        case .sismember, .smismember: .reads([command.rawValue, "set", "a"])
        case .sintercard: .reads(["sintercard", "1", "set"])
        case .sscan: .reads(["sscan", "set", "0"])
        case .zcard, .zrandmember: .reads([command.rawValue, "zset"])
        case .zscore, .zmscore, .zrank, .zrevrank: .reads([command.rawValue, "zset", "a"])
        case .zcount, .zrangebyscore: .reads([command.rawValue, "zset", "-inf", "+inf"])
        case .zrevrangebyscore: .reads(["zrevrangebyscore", "zset", "+inf", "-inf"])
        case .zlexcount, .zrangebylex: .reads([command.rawValue, "zset", "-", "+"])
        case .zrevrangebylex: .reads(["zrevrangebylex", "zset", "+", "-"])
        case .zrange, .zrevrange: .reads([command.rawValue, "zset", "0", "-1"])
        case .zscan: .reads(["zscan", "zset", "0"])
        case .zunion, .zinter, .zintercard, .zdiff: .reads([command.rawValue, "1", "zset"])
        case .xlen: .reads(["xlen", "stream"])
        case .xrange: .reads(["xrange", "stream", "-", "+"])
        case .xrevrange: .reads(["xrevrange", "stream", "+", "-"])
        case .xread: .reads(["xread", "STREAMS", "stream", "0"])
        case .xinfo: .reads(["xinfo", "stream", "stream"])
        case .xpending: .reads(["xpending", "stream", "g"])
        case .xadd: .changes(["xadd", "anystream", "NOMKSTREAM", "*", "f", "1"])
        case .xtrim: .changes(["xtrim", "anystream", "MAXLEN", "9"])
        case .xdel: .changes(["xdel", "anystream", "9"])
        case .xsetid: .changes(["xsetid", "anystream", "1"])
        case .xgroup: .changes(["xgroup", "createconsumer", "anystream", "g", "c"])
        case .xreadgroup: .changes(["xreadgroup", "GROUP", "g", "c", "STREAMS", "anystream", ">"])
        case .xack: .changes(["xack", "anystream", "g", "1"])
        case .xclaim, .xautoclaim: .changes([command.rawValue, "anystream", "g", "c", "0", "1"])
        case .keys: .lists(["keys", "*"])
        case .scan: .lists(["scan", "0", "COUNT", "1000"])
        case .randomkey: .lists(["randomkey"])
        case .dbsize: .counts(["dbsize"])
        case .getset, .append: .changes([command.rawValue, "anyones", "1"])
        case .getdel, .getex, .incr, .decr, .persist: .changes([command.rawValue, "anyones"])
        case .incrby, .decrby, .incrbyfloat, .expire, .pexpire, .expireat, .pexpireat:
            .changes([command.rawValue, "anyones", "1"])
        case .setbit: .changes(["setbit", "anyones", "1", "0"])
        case .bitfield: .changes(["bitfield", "anyones", "SET", "u8", "0", "1"])
        case .bitop: .changes(["bitop", "NOT", "mine", "anyones"])
        case .geosearchstore:
            .changes([
                "geosearchstore", "mine", "anyzset", "FROMMEMBER", "a", "BYRADIUS", "1", "km",
            ])
        case .geoadd: .changes(["geoadd", "anyzset", "1", "1", "a"])
        case .setrange: .changes(["setrange", "anyones", "0", "1"])
        case .rename, .renamenx: .changes([command.rawValue, "anyones", "mine"])
        case .lpush, .rpush, .lpushx, .rpushx: .changes([command.rawValue, "anylist", "b"])
        case .lpop, .rpop: .changes([command.rawValue, "anylist"])
        case .lset: .changes(["lset", "anylist", "0", "b"])
        case .ltrim: .changes(["ltrim", "anylist", "0", "0"])
        case .lrem: .changes(["lrem", "anylist", "1", "a"])
        case .linsert: .changes(["linsert", "anylist", "BEFORE", "a", "b"])
        case .lmove: .changes(["lmove", "anylist", "mine", "LEFT", "LEFT"])
        case .rpoplpush: .changes(["rpoplpush", "anylist", "mine"])
        case .lmpop: .changes(["lmpop", "1", "anylist", "LEFT"])
        case .blpop, .brpop: .changes([command.rawValue, "anylist", "1"])
        case .blmove: .changes(["blmove", "anylist", "mine", "LEFT", "LEFT", "1"])
        case .brpoplpush: .changes(["brpoplpush", "anylist", "mine", "1"])
        case .blmpop: .changes(["blmpop", "1", "1", "anylist", "LEFT"])
        case .hset, .hsetnx, .hmset, .hincrby, .hincrbyfloat:
            .changes([command.rawValue, "anyhash", "f", "1"])
        case .hexpire, .hpexpire, .hexpireat, .hpexpireat:
            .changes([command.rawValue, "anyhash", "1", "FIELDS", "1", "f"])
        case .hpersist: .changes(["hpersist", "anyhash", "FIELDS", "1", "f"])
        case .hdel: .changes(["hdel", "anyhash", "f"])
        case .sadd, .srem: .changes([command.rawValue, "anyset", "a"])
        case .spop: .changes(["spop", "anyset"])
        case .smove: .changes(["smove", "anyset", "mine", "a"])
        case .sinterstore, .sunionstore, .sdiffstore:
            .changes([command.rawValue, "mine", "anyset"])
        case .zadd, .zincrby: .changes([command.rawValue, "anyzset", "1", "a"])
        case .zrem: .changes(["zrem", "anyzset", "a"])
        case .zpopmin, .zpopmax: .changes([command.rawValue, "anyzset"])
        case .zmpop: .changes(["zmpop", "1", "anyzset", "MIN"])
        case .bzpopmin, .bzpopmax: .changes([command.rawValue, "anyzset", "1"])
        case .bzmpop: .changes(["bzmpop", "1", "1", "anyzset", "MIN"])
        case .zremrangebyrank: .changes(["zremrangebyrank", "anyzset", "0", "0"])
        case .zremrangebyscore: .changes(["zremrangebyscore", "anyzset", "1", "1"])
        case .zremrangebylex: .changes(["zremrangebylex", "anyzset", "-", "+"])
        case .zrangestore: .changes(["zrangestore", "mine", "anyzset", "0", "-1"])
        case .zunionstore, .zinterstore, .zdiffstore:
            .changes([command.rawValue, "mine", "1", "anyzset"])
        case .restore, .set, .setnx, .setex, .psetex, .mset, .msetnx, .del, .unlink, .flushdb,
            .flushall, .move, .pfadd, .pfcount, .pfmerge, .pfdebug:
            .writes
        case .wait, .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .publish, .pubsub, .multi,
            .exec, .discard, .unwatch, .ping, .echo, .hello, .auth, .select, .quit, .reset,
            .readonly, .readwrite, .client,
            .command, .info, .config, .time, .save, .bgsave, .lastsave, .bgrewriteaof, .role,
            .replicaof, .slaveof, .cluster, .pfselftest, .ssubscribe, .sunsubscribe, .spublish,
            .slowlog, .latency, .monitor, .acl, .debug, .script, .function:
            .other
        case .eval, .evalRO:
            .reads([command.rawValue, "return redis.call('GET', KEYS[1])", "1", "hers"])
        // The same way, and it needs the digits of a text.
        case .evalsha, .evalshaRO, .fcall, .fcallRO: .other
        }
    }

    @Test(arguments: NodeConfig.few)
    func `no command of RESP tells of a record that is kept from who asks`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        for (index, rule) in Rule.allCases.enumerated() {
            let database = "\(index + 1)"
            let (alice, nobody) = (try node.asAliceOverRESP(), try RESPCaller(node.server))
            for caller in [alice, nobody] { _ = try caller.call("SELECT", database) }
            try node.setRule("public", "db\(database)")
            _ = try nobody.call("MSET", "anyones", "5", "anyones1", "5", "anyones2", "5")
            _ = try nobody.call("RPUSH", "anylist", "a", "a", "a")
            try Self.fill("any", nobody)
            for key in ["hers", "hers1", "hers2", "hers3", "hers4", "hers5"] {
                #expect(try alice.call("SET", key, "5") == "OK")
            }
            _ = try alice.call("RPUSH", "list", "a")
            try Self.fill("", alice)
            try node.setRule(rule.rawValue, "db\(database)")
            for who in Who.allCases {
                let caller = try overRESP(who, node)
                #expect(try caller.call("SELECT", database) == "OK")
                for command in RESPCommand.allCases {
                    try check(command, rule, who, caller)
                }
            }
        }
    }

    /// A hash, a set, a sorted set and a stream whose names begin like this.
    private static func fill(_ prefix: String, _ caller: RESPCaller) throws {
        _ = try caller.call("HSET", prefix + "hash", "f", "1", "g", "1")
        _ = try caller.call("SADD", prefix + "set", "a", "b")
        _ = try caller.call("ZADD", prefix + "zset", "1", "a", "2", "b")
        _ = try caller.call("XADD", prefix + "stream", "*", "f", "1")
        _ = try caller.call("XGROUP", "CREATE", prefix + "stream", "g", "0")
    }

    private func check(
        _ command: RESPCommand, _ rule: Rule, _ who: Who, _ caller: RESPCaller
    ) throws {
        let mayKnow =
            rule == .everybody || who == .admin
            || who != .nobody && (rule == .authenticated || rule == .owner)
        func expect(_ isShown: Bool, _ isDue: Bool, _ reply: String) {
            #expect(
                isShown == isDue, "\(command.rawValue), \(rule.rawValue), \(who): \(reply)")
        }
        switch Self.verb(command) {
        case .reads(let arguments, let blank):
            let reply = try caller.call(arguments)
            let isShown = !reply.hasPrefix("-NOPERM ") && reply != blank
            expect(isShown, rule.shows(.alices, to: who), reply)
        case .lists(let arguments):
            // A random key may be another one, and SCAN looks at one shard.
            let reply = try (0..<3).map { _ in try caller.call(arguments) }.joined(separator: " ")
            if rule.shows(.alices, to: who) {
                expect(reply.hasPrefix("-"), false, reply)
            } else {
                expect(reply.contains("hers"), false, reply)
            }
        case .counts(let arguments):
            let reply = try caller.call(arguments)
            expect(!reply.hasPrefix("-NOPERM "), mayKnow, reply)
        case .changes(let arguments) where !rule.shows(.nobodys, to: who):
            let reply = try caller.call(arguments)
            expect(!reply.hasPrefix("-NOPERM "), false, reply)
        case .changes, .writes, .other: break
        }
    }

    // MARK: Changing

    /// Who may change Alice's record, under each write rule.
    private static let writers: [(rule: String, Set<Who>)] = [
        ("owner", [.alice, .admin]), ("authenticated", [.alice, .bob, .admin]),
        ("granted", [.admin]), ("admin", [.admin]),
    ]

    /// A command that changes the string or the list of that number; nil: it changes no record.
    private static func change(_ command: RESPCommand, _ number: Int) -> [String]? {
        switch verb(command) {
        case .changes(let arguments):
            // What these make anew is nobody's yet.
            if arguments[1] == "mine" || command == .bitop { return nil }
            return (command == .getex ? arguments + ["PERSIST"] : arguments).map { argument in
                argument.hasPrefix("any")
                    ? "\(argument)\(number)" : argument == "mine" ? "new\(number)" : argument
            }
        case .writes:
            switch command {
            case .set, .mset: return [command.rawValue, "anyones\(number)", "5"]
            case .setex, .psetex: return [command.rawValue, "anyones\(number)", "1000", "5"]
            case .del, .unlink: return [command.rawValue, "anyones\(number)"]
            // These leave alone what is there, and FLUSHDB is the admin's.
            default: return nil
            }
        case .reads, .lists, .counts, .other: return nil
        }
    }

    @Test(arguments: NodeConfig.few)
    func `no command of RESP changes a record that who asks may not change`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode(config)
        let commands = RESPCommand.allCases.filter { Self.change($0, 0) != nil }
        #expect(commands.count >= 35)
        var cells = 0
        for (index, (rule, may)) in Self.writers.enumerated() {
            let alice = try node.asAliceOverRESP()
            #expect(try alice.call("SELECT", "\(index + 1)") == "OK")
            for number in 0..<commands.count * Who.allCases.count {
                guard let arguments = Self.change(commands[number % commands.count], number),
                    let key = arguments.first(where: { $0.hasPrefix("any") })
                else { continue }
                if key.hasPrefix("anyones") {
                    // Without an end there is nothing that PERSIST or GETEX could change.
                    _ = try alice.call("SET", key, "5", "EX", "1000")
                } else if key.hasPrefix("anylist") {
                    _ = try alice.call("RPUSH", key, "a", "a")
                } else if key.hasPrefix("anyhash") {
                    _ = try alice.call("HSET", key, "f", "1", "g", "1")
                } else if key.hasPrefix("anystream") {
                    _ = try alice.call("XGROUP", "CREATE", key, "g", "0", "MKSTREAM")
                } else if key.hasPrefix("anyset") {
                    _ = try alice.call("SADD", key, "a", "b")
                } else {
                    _ = try alice.call("ZADD", key, "1", "a", "2", "b")
                }
            }
            try node.setRule(rule, "db\(index + 1)", "write")
            var number = 0
            for who in Who.allCases {
                let caller = try overRESP(who, node)
                #expect(try caller.call("SELECT", "\(index + 1)") == "OK")
                for command in commands {
                    guard let arguments = Self.change(command, number) else { continue }
                    let reply = try caller.call(arguments)
                    #expect(
                        reply.hasPrefix("-NOPERM ") != may.contains(who),
                        "\(arguments), \(rule), \(who): \(reply)")
                    number += 1
                    cells += 1
                }
            }
        }
        print("cells written over RESP: \(cells)")
    }

    @Test(arguments: NodeConfig.few)
    func `a change of a record is told only to Redis clients that may see it`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        #expect(
            try node.asAdminOverRESP().call("CONFIG", "SET", "notify-keyspace-events", "KA") == "OK"
        )
        for (index, rule) in Rule.allCases.enumerated() {
            let database = index + 6
            try node.setRule(rule.rawValue, "db\(database)")
            let alice = try node.asAliceOverRESP()
            #expect(try alice.call("SELECT", "\(database)") == "OK")
            let subscribers = try Who.allCases.map { ($0, try overRESP($0, node)) }
            for (_, subscriber) in subscribers {
                _ = try subscriber.call("PSUBSCRIBE", "__keyspace@\(database)__:*")
                _ = try subscriber.call("SUBSCRIBE", "end")
            }
            #expect(try alice.call("SET", "hers", "1") == "OK")
            #expect(try alice.call("DEL", "hers") == "1")
            #expect(try alice.call("PUBLISH", "end", "") == "4")
            for (who, subscriber) in subscribers {
                var received: [String] = []
                let isDue = rule.shows(.alices, to: who)
                while !received.contains(where: { $0.contains(" end ") })
                    || isDue && received.count < 3
                {
                    received.append(RESPCaller.text(try subscriber.receive()))
                }
                #expect((received.count > 1) == isDue, "\(rule.rawValue), \(who): \(received)")
            }
        }
    }

    @Test(arguments: NodeConfig.few)
    func `WATCH tells nothing of a record that is kept from who watches`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        try node.setRule("owner", "db13")
        for caller in [alice, bob] { #expect(try caller.call("SELECT", "13") == "OK") }
        let keys = (0..<4).map { "watched\($0)" }
        _ = try alice.call(["DEL"] + keys)
        // A key that is not there may be watched; that Alice makes it and takes it away is hers.
        #expect(try bob.call(["WATCH"] + keys) == "OK")
        for key in keys {
            #expect(try alice.call("SET", key, "1") == "OK")
            #expect(try alice.call("DEL", key) == "1")
        }
        #expect(try bob.call("MULTI") == "OK")
        #expect(try bob.call("PING") == "QUEUED")
        #expect(try bob.call("EXEC") == "[PONG]")
        // To her it is a change like any other.
        #expect(try alice.call(["WATCH"] + keys) == "OK")
        #expect(try alice.call("SET", keys[0], "1") == "OK")
        #expect(try alice.call("MULTI") == "OK")
        #expect(try alice.call("PING") == "QUEUED")
        #expect(try alice.call("EXEC") == "nil")
        #expect(try bob.call(["WATCH"] + keys).hasPrefix("-NOPERM "))
    }

    @Test(arguments: NodeConfig.few)
    func `a client that keeps what it reads hears of no record that is kept from it`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        try node.setRule("owner", "db12")
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        for caller in [alice, bob] { #expect(try caller.call("SELECT", "12") == "OK") }
        let tracker = try node.asBobOverRESP()
        #expect(try tracker.call("HELLO", "3").contains("proto:3"))
        #expect(
            try tracker.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "tracked:") == "OK")
        for number in 0..<4 {
            #expect(try alice.call("SET", "tracked:hers\(number)", "1") == "OK")
            #expect(try bob.call("SET", "tracked:his\(number)", "1") == "OK")
            var received = ""
            while !received.contains("tracked:his\(number)") {
                received = RESPCaller.text(try tracker.receive())
                #expect(!received.contains("hers"))
            }
        }
    }

    @Test func `what the admin writes over RESP is no web page until the table has a rule`() throws
    {
        let node = try TableNode(NodeConfig(io: .epoll, shards: 2))
        #expect(node.server.log.contains("anybody can read in_tables_without_a_rule=\"all"))
        #expect(node.server.log.contains("warn open sign-up without a quota"))
        let redis = try node.asAdminOverRESP()
        #expect(try redis.call("MSET", "a", "1", "b", "2") == "OK")
        #expect(try redis.call("HSET", "c", "f", "3") == "1")
        expect(201, try node.asAdmin().put("/default/key/page", "4"))
        for reader in [try node.asAnonymous(), try node.asAlice()] {
            #expect(try reader.get("/default/keys").json?.strings == ["page"])
        }
        let anonymous = try node.asAnonymous()
        for key in ["a", "b", "a", "b"] { expect(401, try anonymous.get("/default/key/\(key)")) }
        expect(200, try node.asAdmin().get("/default/key/a"))
        try node.setRule("public", "default")
        #expect(try node.asAnonymous().get("/default/keys").json?.strings?.count == 4)
    }

    @Test func `other Redis clients cannot read or change what the admin wrote`() throws {
        let node = try TableNode(NodeConfig(io: .epoll, shards: 2))
        let (admin, alice) = (try node.asAdminOverRESP(), try node.asAliceOverRESP())
        #expect(try admin.call("SET", "a", "1") == "OK")
        for other in [try RESPCaller(node.server), alice] {
            #expect(try other.call("GET", "a") != "1")
            #expect(try other.call("SET", "a", "2").contains("NOPERM"))
            _ = try other.call("DEL", "a")
        }
        #expect(try admin.call("INCR", "a") == "2")
        try node.setRule("authenticated", "default", "write")
        #expect(try alice.call("SET", "a", "3") == "OK")
    }

    @Test func `a record without an owner is seen by the same clients on every shard`() throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start(
            environment: ["JWT_SECRET=\(TableNode.jwtSecret)"])
        let admin = try Server.signedToken("operator", "--admin")
        let writer = try RESPCaller(server)
        let forwarded = "X-Forwarded-For: 192.0.2.1\r\n"
        let readers = [
            (200, Caller(try server.connect(), nil), ""),
            (401, Caller(try server.connect(), nil), "Origin: https://example.org\r\n"),
            (401, Caller(try server.connect(), nil), forwarded),
            (200, Caller(try server.connect(), admin), forwarded),
        ]
        for key in 0..<20 {
            #expect(try writer.call("SET", "k\(key)", "v") == "OK")
            for (status, reader, headers) in readers {
                for _ in 0..<2 { expect(status, try reader.get("/default/key/k\(key)", headers)) }
            }
        }
    }

    @Test func `a request with any forwarding header or without an origin is not local`() throws {
        let server = try Server.start()
        #expect(try RESPCaller(server).call("SET", "k", "v") == "OK")
        let reader = Caller(try server.connect(), nil)
        for header in [
            "Forwarded: for=a", "Via: 1.1 a", "X-Forwarded-Host: a", "x-forwarded-proto: https",
            "X-Real-IP: ::1", "X-Client-IP: ::1", "True-Client-IP: ::1", "CF-Connecting-IP: ::1",
            "Origin: null",
        ] {
            expect(200, try reader.get("/default/key/k"))
            #expect(try reader.get("/default/key/k", header + "\r\n").status == 401, "\(header)")
        }
    }

    private func overRESP(_ who: Who, _ node: TableNode) throws -> RESPCaller {
        switch who {
        case .nobody: try RESPCaller(node.server)
        case .alice: try node.asAliceOverRESP()
        case .bob: try node.asBobOverRESP()
        case .admin: try node.asAdminOverRESP()
        }
    }
}
