import Testing

@testable import Identity

@Suite("What people and programs sign up with") struct ServiceTests {
    @Test(arguments: [
        "ada@example.org", "a@b.co", "first.last+tag@mail.example-host.org", "x@1.2",
    ])
    func `an address is taken as it was written`(_ text: String) {
        #expect(EMailAddress(Array(text.utf8))?.text == Array(text.utf8))
    }

    @Test(arguments: [
        "", "ada", "@b.co", "a@", "a@b", "a@b.", "a@.b", "a@-b.co", "a@b..co", "a b@c.de",
        "a\"@c.de", "a\\@c.de", "ä@c.de", "a@b.co\n", "a@b@c.de",
        "a@" + String(repeating: "b", count: 260) + ".de",
        String(repeating: "a", count: 65) + "@b.de",
    ])
    func `what is no address is refused`(_ text: String) {
        #expect(EMailAddress(Array(text.utf8)) == nil, "\(text)")
    }

    @Test func `an address is the same in capitals`() {
        #expect(
            EMailAddress(Array("Ada@Example.ORG".utf8))
                == EMailAddress(Array("ada@example.org".utf8)))
    }

    private static func key(read: [String]?, write: [String]?) -> (StoredKey, [UInt8]) {
        let secret = APIKey.make(random: [UInt8](repeating: 7, count: 32).span.bytes)
        func list(_ topics: [String]?) -> TopicList? {
            topics.map { topics in
                var list = TopicList()
                for topic in topics { _ = list.add(Array(topic.utf8).span.bytes) }
                return list
            }
        }
        let key = StoredKey(
            id: Identifier(high: 1, low: 2), user: Identifier(high: 3, low: 4),
            owner: UserName("ada")!, name: Array("a \"quoted\" name, ünïcode".utf8), key: secret,
            scopes: [.read], read: list(read), write: list(write), expiresAtMs: 0,
            createdAtMs: 1_797_508_689_136)
        return (key, secret)
    }

    @Test func `a stored key reads back as it was, and says nothing of the key`() {
        for (read, write) in [
            (nil, nil), (["alerts/*"], nil), (["a/\"", "b/\\"], []),
        ] as [([String]?, [String]?)] {
            let (key, secret) = Self.key(read: read, write: write)
            #expect(StoredKey(encoded: key.encoded) == key)
            let dates = #""expires_at":null,"created_at":"2026-12-17T11:58:09.136Z""#
            #expect(String(decoding: key.publicJSON(), as: UTF8.self).contains(dates))
            let text = String(decoding: key.encoded, as: UTF8.self)
            #expect(!text.contains(String(decoding: secret.dropFirst(13), as: UTF8.self)))
            // A part of it is no key, and neither is one with a member that is not known.
            for count in 0..<key.encoded.count {
                #expect(StoredKey(encoded: Array(key.encoded.prefix(count))) == nil)
            }
            let more = Array("{\"limit\":1,".utf8) + key.encoded.dropFirst()
            #expect(StoredKey(encoded: more) == nil)
        }
    }

    @Test func `an account keeps its address`() {
        let password = PasswordHash(
            unmatchable: [UInt8](repeating: 1, count: 32).span.bytes, cost: .standard)
        let account = Account(
            id: Identifier(high: 1, low: 2), name: UserName("ada")!,
            email: EMailAddress(Array("Ada@example.org".utf8)), password: password, createdAtMs: 5)
        let read = Account(encoded: account.encoded.span.bytes)
        #expect(read == account)
        #expect(read?.email?.text == Array("Ada@example.org".utf8))
        var users = Users()
        users.addOrUpdate(account)
        #expect(users.account(of: EMailAddress(Array("ADA@example.org".utf8))!) == account)
        var without = account
        without.email = nil
        users.addOrUpdate(without)
        #expect(users.account(of: EMailAddress(Array("ada@example.org".utf8))!) == nil)
        #expect(users.count == 1)
    }

    @Test func `a million addresses and keys take no more memory than the table has`() {
        var buckets = RateBuckets(.standard, capacity: 65_536, seed: SipKey(low: 1, high: 2))
        var refused = 0
        for number in 0..<UInt64(1_000_000) {
            let user = RateSubject.user(Identifier(high: number, low: ~number))
            if !buckets.spend(for: user, nowNs: 1_000_000_000).allowed { refused += 1 }
            let address = RateSubject.address(IPAddress(v4: 0x0A00_0000 + UInt32(number)))
            if !buckets.spend(for: address, nowNs: 1_000_000_000).allowed { refused += 1 }
        }
        // Whoever comes for the first time is never refused because of others.
        #expect(refused == 0)
        // And somebody who asks too much is still held.
        let greedy = RateSubject.user(Identifier(high: 5, low: 5))
        var allowed = 0
        for _ in 0..<100 where buckets.spend(for: greedy, nowNs: 2_000_000_000).allowed {
            allowed += 1
        }
        #expect(allowed <= 11)
    }
}
