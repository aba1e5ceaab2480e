import Testing

@testable import Keyspace

/// Every rule for every caller, as a table that a person can check line by line.
@Suite struct `Who may see and change a record` {
    private static let alice = Principal(rawValue: 5)
    private static let bob = Principal(rawValue: 6)

    /// Whose record it is: the columns of the tables below.
    private static let owners: [(String, Principal)] = [
        ("alice", alice), ("bob", bob), ("nobody", .anonymous),
    ]

    private static let callers: [String: Caller] = [
        "nobody": .nobody,
        "redis": Caller(.anonymous, [.ownerless, .writesAsNobody]),
        "alice": Caller(alice),
        "alice+topic": Caller(alice, grants: 1),
        "alice-topic": Caller(alice, grants: 2),
        "device+topic": Caller(Principal(rawValue: 7), .opensTopics, grants: 1),
        "device-topic": Caller(Principal(rawValue: 7), .opensTopics, grants: 2),
        "backend": Caller(Principal(rawValue: 8), .opensTopics),
        "admin": .admin,
        "admin-topic": Caller(.system, .opensTopics, grants: 2),
    ]

    /// Three letters a cell: may the caller see (or change) Alice's record, Bob's, and nobody's.
    private static let reading = """
                    public  authenticated  owner  granted  admin
        nobody       yyy     ...            ...    ...      ...
        redis        yyy     ...            ...    ...      ...
        alice        yyy     yyy            y..    ...      ...
        alice+topic  yyy     yyy            y..    ...      ...
        alice-topic  yyy     ...            ...    ...      ...
        device+topic yyy     yyy            ...    yyy      ...
        device-topic yyy     ...            ...    ...      ...
        backend      yyy     yyy            ...    ...      ...
        admin        yyy     yyy            yyy    yyy      yyy
        admin-topic  yyy     ...            ...    ...      ...
        """

    private static let writing = """
                     owner  authenticated  granted  admin
        nobody       ...    ...            ...      ...
        redis        ..y    ...            ...      ...
        alice        y..    yy.            ...      ...
        alice+topic  y..    yy.            ...      ...
        alice-topic  ...    ...            ...      ...
        device+topic ...    yy.            yyy      ...
        device-topic ...    ...            ...      ...
        backend      ...    yy.            ...      ...
        admin        yyy    yyy            yyy      yyy
        admin-topic  ...    ...            ...      ...
        """

    @Test func `follows from the table's rules and from who asks`() throws {
        var cells = 0
        func check(_ table: String, _ reach: (_ column: Int, Caller) -> OwnerSet) throws {
            for line in table.split(separator: "\n").dropFirst() {
                let tokens = line.split(separator: " ").map(String.init)
                let caller = try #require(Self.callers[tokens[0]])
                for (column, cell) in tokens.dropFirst().enumerated() {
                    let reach = reach(column, caller)
                    let found = Self.owners.map { _, owner in
                        reach.allowsAccess(
                            toRecordOf: owner, for: caller, isNamed: caller.grants == 1)
                            ? "y" : "."
                    }
                    #expect(found.joined() == cell, "\(tokens[0]), column \(column)")
                    cells += 1
                }
            }
        }
        try check(Self.reading) { column, caller in
            TableRules(read: ReadRule.allCases[column], isReadSet: true).readableOwners(for: caller)
        }
        try check(Self.writing) { column, caller in
            TableRules(write: WriteRule.allCases[column], isReadSet: true).writableOwners(
                for: caller)
        }
        #expect(cells == Self.callers.count * (ReadRule.allCases.count + WriteRule.allCases.count))
    }

    @Test func `records without an owner stay hidden until the admin opens their table`() {
        let rules = TableRules()
        for caller in [
            Caller.nobody, Caller(Self.alice), Caller(Self.bob, .opensTopics, grants: 1),
        ] {
            let (reading, writing) = (
                rules.readableOwners(for: caller), rules.writableOwners(for: caller)
            )
            #expect(!reading.allowsAccess(toRecordOf: .anonymous, for: caller, isNamed: true))
            #expect(!writing.allowsAccess(toRecordOf: .anonymous, for: caller, isNamed: true))
            #expect(reading.allowsAccess(toRecordOf: Self.alice, for: caller, isNamed: true))
            // A request from this machine itself sees them.
            let local = caller.adding(.ownerless)
            #expect(rules.readableOwners(for: local) == OwnerSet.all.subtracting(.hiddenAdmin))
        }
        #expect(rules.readableOwners(for: .admin) == .all)
        #expect(rules.writableOwners(for: .admin) == .all)
    }

    @Test(arguments: [Principal.postgres, .pusher])
    func `only the admin and backends read what the node owns until its table has a read rule`(
        _ owner: Principal
    ) {
        func sees(_ caller: Caller, _ rules: TableRules = TableRules(), isNamed: Bool = true)
            -> Bool
        {
            rules.readableOwners(for: caller).allowsAccess(
                toRecordOf: owner, for: caller, isNamed: isNamed)
        }
        let backend = Caller(Self.alice, .backend)
        let narrowed = Caller(Self.alice, [.backend, .opensTopics], grants: 1)
        #expect(sees(.admin) && sees(backend) && sees(narrowed))
        #expect(!sees(.nobody) && !sees(.defaultUser) && !sees(Caller(Self.alice)))
        #expect(!sees(narrowed, isNamed: false) && !sees(backend.adding(.readsNothing)))
        #expect(sees(.nobody, TableRules(isReadSet: true)))
        #expect(!sees(backend, TableRules(read: .admin, isReadSet: true)))
        let (reading, writing) = (
            TableRules().readableOwners(for: backend), TableRules().writableOwners(for: backend)
        )
        #expect(!reading.allowsAccess(toRecordOf: .hiddenAdmin, for: backend, isNamed: true))
        #expect(!writing.allowsAccess(toRecordOf: owner, for: backend, isNamed: true))
    }

    @Test func `whoever may change no record of a table may not create one either`() {
        let device = Caller(Self.alice, .opensTopics, grants: 2)
        for rule in WriteRule.allCases {
            let reach = TableRules(write: rule).writableOwners(for: device)
            #expect(!reach.mayRevealExistence(isNamed: false))
        }
        #expect(TableRules(write: .granted).writableOwners(for: Caller(Self.alice)) == .nothing)
    }

    @Test func `the keyspace refuses a write that the rules do not allow`() throws {
        let shard = try Shard()
        shard.put("hers", "1", by: 5)
        #expect(shard.put("hers", "2", by: 6, reach: .own).status == .notOwner)
        #expect(shard.put("hers", "2", by: 6, reach: .all).status == .updated)
        #expect(shard.get("hers").owner == 5)
        #expect(shard.put("new", "2", by: 6, reach: .nothing).status == .notOwner)
        #expect(shard.get("new").status == .missing)
    }

    // MARK: Topics

    private func grants(_ topics: [String], for use: Grants.Use = .read) -> Grants {
        var grants = Grants()
        for topic in topics { grants.add(Array(topic.utf8), for: use) }
        return grants
    }

    private func with<CopiedReply>(
        _ topics: [String], _ table: String, _ key: String,
        _ body: (UnsafeRawBufferPointer, UnsafeRawBufferPointer, UnsafeRawBufferPointer) ->
            CopiedReply
    ) -> CopiedReply {
        grants(topics).bytes.withUnsafeBytes { packed in
            Array(table.utf8).withUnsafeBytes { table in
                Array(key.utf8).withUnsafeBytes { key in body(packed, table, key) }
            }
        }
    }

    @Test(arguments: [
        (["devices/abc"], "devices", "abc", true), (["devices/abc"], "devices", "abcd", false),
        (["devices/abc"], "devices", "ab", false), (["devices/abc"], "device", "abc", false),
        (["rooms/7/*"], "rooms", "7/chat", true), (["rooms/7/*"], "rooms", "7/", true),
        (["rooms/7/*"], "rooms", "77", false), (["rooms/*"], "rooms", "a", true),
        (["rooms/*"], "rooms2", "a", false), (["rooms*"], "rooms2", "a", true),
        (["*"], "t", "k", true), ([], "t", "k", false), (["a/b*c"], "a", "b*c", true),
        (["a/b*c"], "a", "bxc", false), (["a/b", "c/d"], "c", "d", true),
        (["ab/c"], "a", "b/c", false),
        (["a/b/c"], "a", "b/c", true), (["a/b"], "a/b", "", false),
        // In a space of one's own.
        (["alerts/*"], "", "alerts/fire", true), (["alerts/*"], "", "diary", false),
        (["diary"], "", "diary", true), (["diary"], "", "diary2", false),
        (["diary2"], "", "diary", false), (["*"], "", "k", true), ([], "", "k", false),
    ])
    func `a topic names a key or all that begin like it`(
        _ topics: [String], _ table: String, _ key: String, _ isNamed: Bool
    ) {
        #expect(
            with(topics, table, key) { topics, table, key in
                Grants.matchesKey(topics.bytes, for: .read, table: table.bytes, key: key.bytes)
            } == isNamed)
        #expect(
            !with(topics, table, key) { topics, table, key in
                Grants.matchesKey(topics.bytes, for: .write, table: table.bytes, key: key.bytes)
            })
    }

    @Test(arguments: [
        (["devices/abc"], "devices", "", true), (["devices/abc"], "devices", "a", true),
        (["devices/abc"], "devices", "abc", true), (["devices/abc"], "devices", "b", false),
        (["devices/abc"], "devices", "abcd", false), (["devices/abc"], "other", "", false),
        (["devices/a*"], "devices", "abcd", true), (["dev*"], "devices", "x", true),
        (["*"], "t", "", true), (["devicesx/a"], "devices", "", false), ([], "t", "", false),
        (["alerts/*"], "", "", true), (["alerts/*"], "", "al", true),
        (["alerts/*"], "", "d", false), (["diary"], "", "diary2", false),
    ])
    func `a part of a table may be listed where a topic lies in it`(
        _ topics: [String], _ table: String, _ prefix: String, _ isTouched: Bool
    ) {
        #expect(
            with(topics, table, prefix) { topics, table, prefix in
                Grants.overlapsPrefix(
                    topics.bytes, for: .read, table: table.bytes, prefix: prefix.bytes)
            }
                == isTouched)
    }
}
