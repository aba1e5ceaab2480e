import Identity
import Keyspace
import Testing

@testable import Hooks

@Suite("Hooks and their addresses") struct HookTests {
    @Test func `a hook is read as it was stored, and a cut one is refused`() {
        var hook = makeHook(isPush: true, waitMs: 10_000)
        hook.unless = Subject(bytes("online/ada"))
        hook.creator = Hook.Creator(
            user: Identifier(high: .max, low: 7), apiKey: Identifier(high: 0, low: 9), rights: 2,
            grants: [], era: EndedLogins.Era(password: .max, loggedOutS: 5))
        let encoded = hook.encoded
        #expect(Hook(encoded: encoded) == hook)
        for count in encoded.indices { #expect(Hook(encoded: Array(encoded.prefix(count))) == nil) }
    }

    @Test func `a new topic does not skip the changes from the longest takeover`() {
        var old = makeHook()
        old.setTimestamps(atMs: 1_000_000, replacing: nil)
        var hook = old
        hook.topics.append(Subject(bytes("u/*")))
        hook.setTimestamps(atMs: 2_000_000, replacing: old)
        #expect((1_500_000...1_940_000).contains(hook.sinceMs))
    }

    @Test(arguments: [nil, Identifier(high: 0, low: 3)])
    func `a webhook keeps its parallel requests`(_ session: Identifier?) {
        var hook = makeHook()
        hook.parallel = 64
        hook.creator.session = session
        #expect(Hook(encoded: hook.encoded) == hook)
    }

    @Test(
        arguments: [
            ("https://Push.Example:443/a?b", "https://push.example"),
            ("http://a.example:8080", "http://a.example:8080"), ("https://[::1]/", "https://[::1]"),
            ("https://u:p@a.example/", nil), ("https://a.example:0/", nil), ("https:///a", nil),
            ("https://a.example:+1/", nil), ("https://[::1/", nil), ("https://[a.example]/", nil),
            ("https://127.1/", nil), ("https://a.example\\@b/", nil), ("ftp://a.example/", nil),
        ] as [(String, String?)])
    func `only a plain URL has an origin`(_ url: String, _ origin: String?) {
        #expect(Destination(bytes(url))?.origin == origin.map(bytes))
    }

    @Test(arguments: [
        ("8.8.8.8", true), ("2a00:1450::1", true), ("172.32.0.1", true), ("192.168.7.1", true),
        ("192.168.8.1", false), ("127.0.0.1", false), ("172.31.0.1", false), ("198.19.0.1", false),
        ("255.255.255.255", false), ("::ffff:8.8.8.8", false), ("::ffff:192.168.7.1", false),
        ("::1", false), ("fc00::1", false), ("ff02::1", false), ("2001::1", false),
    ])
    func `a push goes to public addresses and to opened networks`(_ text: String, _ isAllowed: Bool)
        throws
    {
        let rules = AddressRules(allowed: ["192.168.7.0/24"])
        let (address, isIPv6) = (try #require(IPAddress(text)), text.contains(":"))
        #expect(rules.allows(address, isIPv6: isIPv6, isPush: true, isSecure: true) == isAllowed)
        #expect(
            rules.allows(address, isIPv6: isIPv6, isPush: true, isSecure: false)
                == (text == "192.168.7.1"))
        #expect(rules.allows(address, isIPv6: isIPv6, isPush: false, isSecure: false))
    }

    @Test func `the index says when a topic gets its first hook and loses its last`() {
        var index = HookIndex()
        let (first, second) = (index.setTopics([7], ofHook: 1), index.setTopics([7, 8], ofHook: 2))
        #expect(first.added == [7] && second.added == [8] && index.hooks(withTopic: 7) == [1, 2])
        let (third, fourth) = (index.setTopics([], ofHook: 2), index.setTopics([9], ofHook: 1))
        #expect(third.removed == [8] && fourth.removed == [7] && index.count == 1)
    }

    @Test func `the checkpoint of one node says nothing of another's changes, or of expiries`() {
        func stamp(_ ms: Int64, _ origin: UInt8) -> Stamp {
            Stamp(milliseconds: ms, counter: 0, origin: origin)
        }
        var (seen, checkpoint) = (Checkpoint(), Checkpoint())
        seen.extend(toCover: stamp(100, 1))
        checkpoint.advance(to: seen, upTo: stamp(90, 1))
        checkpoint = Checkpoint(encoded: checkpoint.encoded)
        #expect(checkpoint.covers(stamp(90, 1)) && !checkpoint.covers(stamp(91, 1)))
        #expect(
            !checkpoint.covers(stamp(10, 2))
                && !checkpoint.covers(stamp(10, 1), expiry: stamp(20, 0)))
    }

    @Test func `a key keeps its place in the backlog, with its newest state`() {
        var backlog = Backlog()
        for (key, revision) in [("a", 1), ("b", 2), ("a", 3)] as [(String, UInt64)] {
            backlog.add(makeNote(key, HookEvent(.updated, revision: revision, version: 1)))
        }
        let revisions = (0..<3).map { _ in backlog.takeNext()?.event.revision }
        #expect(revisions == [3, 2, nil])
    }

    @Test func `a change takes a turn of its owner for each of its hooks`() {
        var backlog = Backlog()
        for number in 0..<12 {
            var change = makeNote("k\(number)", HookEvent(.updated, revision: 1, version: 1))
            change.owner = number < 3 ? 1 : 2
            change.tenant = .user(change.owner)
            backlog.add(change)
        }
        var owners: [UInt32] = []
        while let change = backlog.takeNext() {
            owners.append(change.owner)
            backlog.didDispatch(change, toHooks: change.owner == 1 ? 3 : 1)
        }
        #expect(owners == [1, 2, 2, 2, 1, 2, 2, 2, 1, 2, 2, 2])
    }
}
