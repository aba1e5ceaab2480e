import Testing

@testable import Options

/// The configuration a command line makes; a complaint where it makes none fails the test.
private func configuration(
    _ arguments: [String], _ environment: [String: String] = [:]
) throws -> Configuration {
    guard case .serve(let made) = try Invocation.parse(arguments, environment: { environment[$0] })
    else {
        throw NotServing()
    }
    return made
}

private struct NotServing: Error {}

/// The line a command line is answered with; nil where it is accepted.
private func complaint(_ arguments: [String], _ environment: [String: String] = [:]) -> String? {
    do throws(OptionsError) {
        _ = try Invocation.parse(arguments, environment: { environment[$0] })
        return nil
    } catch {
        return error.message
    }
}

@Suite("Command line") struct InvocationTests {
    @Test func `JOIN is one address, or several different ones with commas`() throws {
        let secret = ["CLUSTER_SECRET": "0123456789abcdef"]
        let join = try configuration(["1", "one:1, [::1]:2,3"], secret).join
        #expect(join.map(\.description) == ["one:1", "[::1]:2", "127.0.0.1:3"])
        for wrong in ["one:1,", "one:1,one:1", "one:1,two:0", "one:1,two"] {
            #expect(complaint(["1", wrong], secret)?.contains("JOIN") == true, "\(wrong)")
        }
    }

    @Test func `a node takes over all options of its cluster`() throws {
        let rules = [
            "--consistency strong", "--table-read owner", "--table-write admin", "--signup open",
            "--scripts everyone", "--token-keys https://example.com/keys", "--token-issuer a b",
            "--token-audience c", "--minority-writes yes", "--eviction none",
            "--replicas 3", "--heal-after 90s", "--resp-cluster redirect",
        ]
        var node = try configuration(["--signup", "open"])
        #expect(node.applyClusterRules(["--signup closed"] + rules) == nil)
        #expect(node.sharedRules == rules)
    }

    @Test(arguments: [
        (["--table-read", "public"], "--table-read owner", "leave out --table-read"),
        (["--token-keys", "keys.pem"], "no --token-keys", "leave out --token-keys"),
        (["--eviction", "lru"], "--consistency strong", "--eviction"),
        (["--eviction", "lru"], "--eviction none", "leave out --eviction"),
        (["--minority-writes"], "--minority-writes no", "leave out --minority-writes"),
        ([], "--table-read friends", "does not know"),
    ])
    func `a conflict with the cluster names the option`(
        _ flags: [String], _ rule: String, _ fragment: String
    ) throws {
        var node = try configuration(flags)
        #expect(node.applyClusterRules([rule])?.contains(fragment) == true)
    }

    @Test func `a cluster that was saved without a rule for eviction keeps its flags`() throws {
        var node = try configuration(["--eviction", "lru"])
        #expect(node.applyClusterRules(node.rulesAfterRestart(saved: ["no --token-keys"])) == nil)
        #expect(node.eviction == .lru)
    }

    @Test func `auto survives the loss of any half of the nodes`() {
        #expect((1...8).map(Replicas.auto.replicaCount) == [1, 2, 3, 3, 3, 4, 4, 5])
    }

    @Test(
        arguments: [
            (SharedOption.replicas, "2", "2"), (.replicas, "all", "all"), (.replicas, "1", nil),
            (.healAfter, "600", "10m"), (.healAfter, "0", nil), (.consistency, "strong", nil),
        ] as [(SharedOption, String, String?)])
    func `CONFIG SET takes what the flag takes`(
        _ option: SharedOption, _ given: String, _ kept: String?
    ) {
        #expect(option.encodeValue(given).map(option.decodeValue) == kept)
    }

    @Test func `a restart changes the token options, and no others`() throws {
        let node = try configuration(["--token-keys", "new.pem", "--signup", "open"])
        let rules = node.rulesAfterRestart(saved: ["--signup closed", "no --token-keys"])
        #expect(rules == ["--signup closed", "--token-keys new.pem"])
    }

    @Test func `--hf sets the time between heartbeats, which must be shorter than --ttl`() throws {
        #expect(try configuration([]).memberHeartbeatMs == 100)
        #expect(try configuration(["--hf", "1s"]).memberHeartbeatMs == 1000)
        let bare = try configuration(["--hf", "200", "--ttl", "3000"])
        #expect(bare.memberHeartbeatMs == 200 && bare.silenceMaxMs == 3000)
        for wrong in [["--hf", "99ms"], ["--hf", "1001ms"], ["--hf", "1s", "--ttl", "1s"]] {
            #expect(complaint(wrong)?.hasPrefix("needletail: --hf: ") == true)
        }
    }

    @Test func `an empty command line listens on loopback and leaves the machine's numbers open`()
        throws
    {
        let made = try configuration([])
        #expect(made.listen == Address(host: "127.0.0.1", port: 6660))
        #expect(made.dir == "./data")
        #expect(made.io == .auto)
        #expect(made.shards == nil)
        #expect(made.connectionsMax == nil)
        #expect(made.advertise == nil)
        #expect(made.nodeID == nil)
        #expect(made.valueBytesMax == 8 << 20)
        #expect(made.memoryBytesMax == nil)
        #expect(made.eviction == .none)
        #expect(made.trustedProxies == [])
        #expect(made.corsOrigin == "*")
        #expect(made.drainTimeoutMs == 10_000)
        #expect(made.logLevel == .info)
        #expect(made.logFormat == .text)
        #expect(made.ioMask == [])
        #expect(made.jwtSecret == nil)
        #expect(made.jwtExpirationMs == 3_600_000)
        #expect(made.adminPassword == nil)
        #expect(!made.testRoutes)
    }

    @Test func `a flag's value may follow a space or an equals sign`() throws {
        #expect(try configuration(["--shards", "2"]).shards == 2)
        #expect(try configuration(["--shards=2"]).shards == 2)
        #expect(try configuration(["--dir=a=b"]).dir == "a=b")
        #expect(try configuration(["--dir=--odd"]).dir == "--odd")
    }

    @Test func `a flag beats the environment, which beats the default`() throws {
        let environment = ["NEEDLETAIL_SHARDS": "3", "NEEDLETAIL_LISTEN": "0.0.0.0:1"]
        #expect(try configuration([], environment).shards == 3)
        #expect(try configuration(["--shards", "4"], environment).shards == 4)
        #expect(try configuration([], environment).listen == Address(host: "0.0.0.0", port: 1))
        #expect(try configuration([":2"], environment).listen == Address(host: "0.0.0.0", port: 2))
    }

    @Test func `a variable set to nothing counts as not set`() throws {
        #expect(
            try configuration([], ["NEEDLETAIL_SHARDS": "", "CLUSTER_SECRET": ""]).shards == nil)
    }

    @Test func `the node's id has two names in the environment`() throws {
        #expect(try configuration([], ["NODE_ID": "a"]).nodeID == "a")
        #expect(try configuration([], ["NODE_ID": "a", "NEEDLETAIL_NODE_ID": "b"]).nodeID == "b")
        #expect(try configuration(["--node-id", "c"], ["NODE_ID": "a"]).nodeID == "c")
    }

    @Test func `of a flag given twice the last counts`() throws {
        #expect(try configuration(["--shards", "1", "--shards=2"]).shards == 2)
    }

    @Test func `flags and the address may come in any order, and a double dash ends the flags`()
        throws
    {
        let made = try configuration(["--io", "epoll", "[::1]:7", "--test-routes"])
        #expect(made.io == .epoll)
        #expect(made.listen == Address(host: "::1", port: 7))
        #expect(made.testRoutes)
        #expect(try configuration(["--", "h:1"]).listen.host == "h")
        #expect(complaint(["--", "--shards"]) != nil)
    }

    @Test func `every flag reaches its own field`() throws {
        let made = try configuration([
            "--max-connections", "5", "--advertise", "a.example:9", "--max-value", "64KiB",
            "--cors-origin", "https://app.example:8443", "--drain-timeout", "0", "--log-level",
            "error",
            "--log-format", "json", "--io-mask", "multishot-recv,defer-taskrun", "--io", "uring",
            "--dir", "d", "--max-memory", "1GiB", "--eviction", "lru", "--trusted-proxy",
            "10.0.0.0/8, 192.0.2.7,fd00::/8,::1", "--rate", "100/min,10",
        ])
        #expect(made.rate == Rate("100/min,10"))
        #expect(made.memoryBytesMax == 1 << 30)
        #expect(made.eviction == .lru)
        #expect(made.trustedProxies == ["10.0.0.0/8", "192.0.2.7", "fd00::/8", "::1"])
        #expect(made.connectionsMax == 5)
        #expect(made.advertise == Address(host: "a.example", port: 9))
        #expect(made.valueBytesMax == 65536)
        #expect(made.corsOrigin == "https://app.example:8443")
        #expect(made.drainTimeoutMs == 0)
        #expect(made.logLevel == .error)
        #expect(made.logFormat == .json)
        #expect(made.ioMask == [.multishotReceive, .deferTaskrun])
        #expect(made.io == .uring)
        #expect(made.dir == "d")
    }

    @Test func `help and version win over everything else on the line`() throws {
        for line in [["--help"], ["-h"], ["--nonsense", "--help"], ["--shards", "x", "--help"]] {
            guard case .print(let text) = try Invocation.parse(line, environment: { _ in nil })
            else {
                Issue.record("\(line) did not print")
                continue
            }
            #expect(text.contains("Usage: needletail [LISTEN] [JOIN] [options]"))
        }
        guard
            case .print(let text) = try Invocation.parse(["--version"], environment: { _ in "x" })
        else {
            Issue.record("--version did not print")
            return
        }
        #expect(text == "needletail \(OptionsText.versionNumber)\n")
    }

    @Test func `help and version are words too, as people try them first`() throws {
        for (subcommand, flag) in [("help", "--help"), ("version", "--version")] {
            guard
                case .print(let text) = try Invocation.parse(
                    [subcommand], environment: { _ in nil }),
                case .print(let same) = try Invocation.parse([flag], environment: { _ in nil })
            else { throw NotServing() }
            #expect(text == same)
        }
    }

    @Test func `a port alone is this machine's, one behind a colon is everybody's`() throws {
        #expect(try configuration(["8080"]).listen == Address(host: "127.0.0.1", port: 8080))
        #expect(try configuration([":8080"]).listen == Address(host: "0.0.0.0", port: 8080))
        #expect(try configuration(["--max-memory", "1GB"]).memoryBytesMax == 1 << 30)
        #expect(complaint(["80800"])?.contains("PORT") == true)
    }

    @Test func `a bandwidth is in bits, with powers of 1000`() throws {
        #expect(try configuration([]).bandwidthBitsPerS == nil)
        #expect(try configuration(["--bandwidth", "100Mbit"]).bandwidthBitsPerS == 100_000_000)
        #expect(try configuration(["--bandwidth", "2.5gbit/s"]).bandwidthBitsPerS == 2_500_000_000)
        #expect(try configuration(["--bandwidth", "100Mbps"]).bandwidthBitsPerS == 100_000_000)
        for text in ["100", "100MB", "100M", "100MBps", "999kbit", "101Gbit", "Mbit"] {
            #expect(complaint(["--bandwidth", text])?.contains("as in 100Mbit") == true)
        }
    }
}

@Suite("Complaints") struct ComplaintTests {
    @Test func `a bad value is answered with the option, the value, the range and a remedy`() {
        #expect(
            complaint(["--shards", "x"])
                == "needletail: --shards: \"x\" is not a whole number from 1 to 256; "
                + "leave it out for the default: the number of available CPU cores, "
                + "or fewer if memory is small")
        #expect(
            complaint([], ["NEEDLETAIL_MAX_VALUE": "8 MB"])
                == "needletail: NEEDLETAIL_MAX_VALUE: \"8 MB\" is not a size from 1 to 512MiB, "
                + "as in 65536, 64KiB, 8MiB or 1GiB; leave it out for the default, 8MiB")
        #expect(
            complaint(["--io", "kqueue"])
                == "needletail: --io: \"kqueue\" is not auto, uring or epoll; "
                + "leave it out for the default, auto")
        #expect(complaint(["nowhere"])?.hasPrefix("needletail: LISTEN: \"nowhere\" is not") == true)
    }

    @Test(
        arguments: [
            ["--shards", "0"], ["--shards", "257"], ["--shards", "-1"], ["--shards", "1.5"],
            ["--shards", ""], ["--shards="], ["--shards", "99999999999999999999"],
            ["--shards", "٣"], ["--io", "AUTO"], ["--drain-timeout", "61m"],
            ["--max-value", "0"], ["--max-value", "1TiB"], ["--dir", ""],
            ["--advertise", "a.example:0"], ["--node-id", "a b"], ["--node-id", ""],
            ["--cors-origin", "app.example"], ["--cors-origin", "https://a/"],
            ["--cors-origin", "https://a\r\nSet-Cookie: x"], ["--io-mask", "multishot-recv,"],
            ["--io-mask", "warp"], ["--test-routes=1"], ["--shards", "--io", "epoll"], ["--shards"],
            ["127.0.0.1:65536"], ["127.0.0.1:"], ["::1"], ["--max-memory", "1MiB"],
            ["--max-memory", "64TiB"], ["--eviction", "random"], ["--trusted-proxy", ""],
            ["--trusted-proxy", "proxy.example"], ["--trusted-proxy", "10.0.0.1/8"],
            ["--trusted-proxy", "10.0.0.0/33"], ["--trusted-proxy", "10.0.0.0/"],
            ["--trusted-proxy", "10.0.0.0/8,"], ["--trusted-proxy", "fd00::1/8"],
            ["--trusted-proxy", "::ffff:10.0.0.0/104"], ["--trusted-proxy", "10.0.0.0/8/8"],
            ["--trusted-proxy", "10.0.0"], ["--trusted-proxy", "[::1]"],
            ["--trusted-proxy", "10.0.0.010"], ["--trusted-proxy", "1::2::3"],
            ["--trusted-proxy", "1:2:3:4:5:6:7"], ["--trusted-proxy", "1:2:3:4:5:6:7:8:9"],
            ["--trusted-proxy", "1:2:3:4:5:6:7::8"], ["--trusted-proxy", ":1"],
            ["--trusted-proxy", "12345::"], ["--trusted-proxy", "1:2:"],
            ["--trusted-proxy", ":::"],
            ["--trusted-proxy", String(repeating: "::1,", count: 64) + "::1"],
        ])
    func `what is out of range, empty or malformed is refused`(_ line: [String]) {
        #expect(complaint(line) != nil)
    }

    @Test func `a flag without its value is told what it needs`() {
        #expect(
            complaint(["--shards"])
                == "needletail: --shards: needs a value: a whole number from 1 to 256")
    }

    @Test func `an unknown flag is answered with the nearest one`() {
        #expect(
            complaint(["--shard", "2"])
                == "needletail: \"--shard\": no such flag; did you mean --shards?")
        #expect(complaint(["--fysnc=no"])?.hasSuffix("did you mean --fsync?") == true)
        #expect(complaint(["--hepl"])?.hasSuffix("did you mean --help?") == true)
        #expect(
            complaint(["--frobnicate"])
                == "needletail: \"--frobnicate\": no such flag; see needletail --help-all")
        #expect(complaint(["-x"])?.contains("no such flag") == true)
        #expect(complaint(["chekc", "data"])?.hasSuffix("did you mean check?") == true)
        #expect(complaint(["--listen", ":1"])?.contains("LISTEN without a flag") == true)
        #expect(complaint(["--jwt-secret=s"])?.contains("as JWT_SECRET") == true)
    }

    @Test(arguments: ["--data", "--read-timeout"])
    func `a flag that resembles none gets no suggestion`(_ flag: String) {
        #expect(complaint([flag])?.hasSuffix("no such flag; see needletail --help-all") == true)
    }

    @Test(arguments: ["--header-bytes=1", "--idle-timeout", "--snapshot-every"])
    func `a removed flag says when it was removed`(_ flag: String) {
        #expect(complaint([flag])?.contains("was removed in 2.0.0") == true)
    }

    @Test func `a removed variable is found without a list of the environment`() {
        let found = UnknownOption.findVariables(among: [], declared: []) {
            $0 == "NEEDLETAIL_BODY_BUDGET" ? "1GiB" : nil
        }
        #expect(found.map(\.name) == ["NEEDLETAIL_BODY_BUDGET"])
    }

    @Test(arguments: ["backup", "restore"])
    func `backup and restore need a source and a destination`(_ subcommand: String) {
        #expect(
            complaint([subcommand, "http://127.0.0.1:6660"])?.contains(
                "usage: needletail \(subcommand) ")
                == true)
    }

    @Test func `migrate takes its database from the environment, and repeats no URL`() throws {
        #expect(complaint(["migrate"])?.contains("DATABASE_URL=") == true)
        #expect(complaint(["migrate", "postgres://u:hunter2@h/d"])?.contains("hunter2") == false)
    }

    @Test func `import and export take a file, and options before or behind it`() throws {
        for line in [["import", "a.rdb", "--dir", "d"], ["--dir", "d", "import", "a.rdb"]] {
            guard
                case .importDump(let file, let made) = try Invocation.parse(
                    line, environment: { _ in nil })
            else { throw NotServing() }
            #expect(file == "a.rdb" && made.dir == "d")
        }
        guard
            case .exportDump("b.rdb", _) = try Invocation.parse(
                ["export", "b.rdb"], environment: { _ in nil })
        else { throw NotServing() }
        #expect(
            complaint(["import"])
                == "needletail: import: needs a FILE, as in needletail import dump.rdb --dir ./data"
        )
        #expect(complaint(["export", "a", "b"])?.contains("unexpected argument") == true)
        #expect(complaint(["--dbfilename", "a/b"])?.contains("without a slash") == true)
    }

    @Test func `import with a table is for a running node, and signs as its backend`() throws {
        let line = ["import", "-", "--table=inbox", "https://db:6661", "--dir", "d"]
        guard
            case .importNotifications(let request) = try Invocation.parse(
                line, environment: { _ in nil })
        else { throw NotServing() }
        #expect(request.table == "inbox" && request.file == "-")
        #expect(request.node.isSecure && request.node.address.port == 6661)
        #expect(request.token.isBackend && request.token.directory == "d")
        #expect(request.token.write == ["inbox/*"])
        #expect(complaint(["import", "--table", "inbox"])?.contains("one FILE") == true)
        #expect(complaint(["import", "a", "--table"])?.contains("--table needs a value") == true)
        #expect(
            complaint(["import", "a", "--table=t", "--fsync"])?.contains("no such flag") == true)
    }

    @Test func `a third word is one too many`() {
        #expect(complaint(["a:1", "b:2", "c:3"])?.contains("unexpected argument") == true)
    }

    @Test func `keys from a URL need an audience, and plain http is refused`() throws {
        let keys = ["--token-keys", "https://login.example/jwks"]
        #expect(complaint(keys)?.contains("--token-audience") == true)
        #expect(complaint(keys + ["--token-audience", "chat"]) == nil)
        #expect(complaint(["--token-keys", "keys.pem"]) == nil)
        #expect(
            complaint(["--token-keys", "http://login.example/jwks"])?.contains("https") == true)
        #expect(complaint(["--token-issuer", "me"])?.contains("--token-keys") == true)
    }

    @Test func `the limits of tests add up, and the last value of each wins`() throws {
        let limits = ["idle-timeout=1h", "body-budget=1MiB", "turn-requests=9", "idle-timeout=0.5"]
        let made = try configuration(limits.flatMap { ["--test-limit", $0] })
        #expect(made.testLimits == [.idleTimeout: 500, .bodyBudget: 1 << 20, .turnRequests: 9])
        #expect(complaint(["--test-limit", "nothing=1"]) != nil)
    }

    @Test(arguments: [
        "0.0.0.0/0", "192.0.2.1", "192.0.2.0/31", "::", "::/0", "::1", "1::", "1:2:3:4:5:6:7:8",
        "2001:db8::/32", "FE80::/10", "1:2:3:4:5:6::8", "fd00:1::2:3/128",
    ])
    func `a network is taken as people write it`(_ text: String) throws {
        #expect(try configuration(["--trusted-proxy", text]).trustedProxies == [text])
    }

    @Test(arguments: [
        ("100/min,10", 100, 60, 10), ("5/s,1", 5, 1, 1), ("5/10s,2", 5, 10, 2),
        ("1000/h,50", 1000, 3600, 50), ("7/day,7", 7, 86_400, 7), ("60/m", 60, 60, 60),
        ("1000000/sec,1000000", 1_000_000, 1, 1_000_000), ("1/86400s", 1, 86_400, 1),
    ])
    func `a rate is so many a period, and so many at once`(
        _ text: String, _ count: Int, _ periodS: Int, _ burst: Int
    ) throws {
        let rate = try #require(try configuration(["--rate", text]).rate)
        #expect(rate.count == count && rate.periodS == periodS && rate.burst == burst)
    }

    @Test(arguments: [
        "", "100", "100/", "/min,10", "100/min,", "100/min,0", "0/min,10", "100/min,10x",
        "100/week,1", "-1/min,1", "100/min,10,10", "1000001/s,1", "1/99d,1", "100 /min,10",
        "99999999999999999999/s,1", "100/MIN,10", "1/0s,1", "1/1/s", "1/s,1000001", "1/٣s",
    ])
    func `what is no rate is refused`(_ text: String) {
        #expect(complaint(["--rate", text])?.contains("--rate") == true)
    }

    @Test func `memory that leaves a shard too little is refused`() {
        #expect(
            complaint(["--max-memory", "16MiB", "--shards", "8"])
                == "needletail: --max-memory: 16MiB is less than 4MiB for each of 8 shards; "
                + "raise it or lower --shards")
        #expect(complaint(["--max-memory", "16MiB", "--shards", "4"]) == nil)
    }

    @Test func `a complaint is one printable line, however wild the value`() throws {
        let wild = String(repeating: "\u{1B}[31m\n\u{202E}", count: 500)
        for line in [["--shards", wild], ["--\(wild)"], [wild], ["a:1", wild]] {
            let text = try #require(complaint(line))
            #expect(!text.contains("\n"))
            #expect(!text.contains("\u{1B}"))
            #expect(!text.contains("\u{202E}"))
            #expect(text.utf8.count < 2000)
        }
    }
}

@Suite("Secrets") struct SecretTests {
    @Test func `secrets come from the environment`() throws {
        let made = try configuration(
            [],
            [
                "JWT_SECRET": "0123456789abcdef0123456789abcdef", "ADMIN_PASSWORD": "horse",
                "JWT_EXPIRATION": "90m",
            ])
        #expect(made.jwtSecret?.exposed == "0123456789abcdef0123456789abcdef")
        #expect(made.adminPassword?.exposed == "horse")
        #expect(made.jwtExpirationMs == 5_400_000)
    }

    @Test func `a secret is not repeated in the complaint about it`() throws {
        let text = try #require(complaint([], ["JWT_SECRET": "hunter2"]))
        #expect(text.hasPrefix("needletail: JWT_SECRET: must be 32 to 1024 bytes long"))
        #expect(!text.contains("hunter2"))
        let url = "mysql://u:hunter2@h/d"
        for (name, value) in [("DATABASE_URL", url), ("CLUSTER_SECRET", "hunter2")] {
            let text = try #require(complaint([], [name: value]))
            #expect(!text.contains("hunter2"))
        }
    }

    @Test func `no way of printing a configuration shows a secret`() throws {
        let made = try configuration(
            [],
            ["JWT_SECRET": "0123456789abcdef0123456789abcdef", "ADMIN_PASSWORD": "correct horse"])
        var dumped = ""
        dump(made, to: &dumped)
        for text in [dumped, "\(made)", String(reflecting: made)] {
            #expect(!text.contains("0123456789abcdef0123456789abcdef"))
            #expect(!text.contains("correct horse"))
        }
    }
}
