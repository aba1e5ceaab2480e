import Identity
import Keyspace
import Testing

@testable import Storage
@testable import Accounts

private let noonS = Int64(noonMs / 1000)

/// Two shards of one node.
private final class Doors {
    let shared = SharedCredentials()
    let owners = OwnerNumbers.make(arrivalsPerRoundMin: 1)
    var here: TokenAuthenticator
    var there: TokenAuthenticator

    init() {
        here = TokenAuthenticator(key: accountKey, hasAdmin: true, shared: shared)
        there = TokenAuthenticator(key: accountKey, hasAdmin: true, shared: shared)
    }

    func caller(_ token: [UInt8], nowS: Int64 = noonS) -> Caller {
        here.authenticate(token: token.span.bytes, nowS: nowS, owners: owners).caller
    }

    func callerThere(_ token: [UInt8], nowS: Int64 = noonS) -> Caller {
        there.authenticate(token: token.span.bytes, nowS: nowS, owners: owners).caller
    }

    func name(_ caller: Caller) -> String { owners.text(caller.principal.rawValue) }

    func names(_ caller: Caller, _ use: Grants.Use, _ table: String, _ key: String) -> Bool {
        var copies = GrantCopies(shared.grants)
        let topics = Array(copies.topics(of: caller.grants))
        return topics.withUnsafeBytes { topics in
            Array(table.utf8).withUnsafeBytes { table in
                Array(key.utf8).withUnsafeBytes { key in
                    Grants.matchesKey(topics.bytes, for: use, table: table.bytes, key: key.bytes)
                }
            }
        }
    }
}

private func signed(
    _ subject: String, read: [String]? = nil, write: [String]? = nil, isAdmin: Bool = false,
    lastsS: UInt64 = 60
) -> [UInt8] {
    let made = ApplicationClaims.Unsigned(
        subject: Array(subject.utf8), expiresAtS: UInt64(noonS) + lastsS,
        read: read.map { $0.map { Array($0.utf8) } },
        write: write.map { $0.map { Array($0.utf8) } },
        isAdmin: isAdmin)
    let key = accountKey
    return TokenSigner(key: key.span.bytes)!.sign(made)
}

@Suite("Whom an application's token speaks for") struct ApplicationCallerTests {
    @Test func `a user of the application is nobody's account`() {
        let doors = Doors()
        let alice = doors.caller(signed("alice"))
        #expect(doors.name(alice) == "app:alice" && alice.isSignedIn && !alice.isAdmin)
        #expect(doors.caller(signed("alice", lastsS: 90)) == alice)
        #expect(doors.callerThere(signed("alice")) == alice)
        #expect(doors.name(doors.caller(signed("admin"))) == "app:admin")
        #expect(!doors.caller(signed("admin")).isAdmin)
        #expect(doors.caller(signed("ops", isAdmin: true)).mayAdminister)
        // Topics narrow an admin's token, too.
        let narrow = doors.caller(signed("ops", read: ["a/b"], isAdmin: true))
        #expect(narrow.isAdmin && !narrow.mayAdminister && !narrow.rights.contains(.ownerless))
        #expect(doors.caller(signed("alice"), nowS: noonS + 60) == .nobody)
    }

    @Test
    func `a forgotten user signs in again with a cached token, and the old credential is void`() {
        let doors = Doors()
        let token = signed("alice")
        let old = doors.caller(token)
        #expect(doors.owners.keep(old.principal))
        for stranger in ["one", "two"] {
            _ = doors.caller(signed(stranger))
            #expect(doors.owners.beginRound())
            var cursor: Int? = 0
            _ = doors.owners.forgetAbsentUsers(from: &cursor, count: 100, quota: nil)
            doors.owners.endRound(work: 0)
        }
        _ = doors.here.takeNewOwner()
        let returned = doors.caller(token)
        #expect(returned.principal != old.principal && doors.name(returned) == "app:alice")
        #expect(doors.here.takeNewOwner()?.name == Array("app:alice".utf8))
        #expect(!doors.owners.keep(old.principal))
    }

    @Test func `topics go along with the caller, as one number for equal lists`() {
        let doors = Doors()
        let device = doors.caller(signed("d", read: ["devices/d", "rooms/7/*"]))
        #expect(device.rights.contains(.opensTopics))
        #expect(doors.names(device, .read, "devices", "d"))
        #expect(doors.names(device, .read, "rooms", "7/chat"))
        #expect(!doors.names(device, .read, "devices", "e"))
        #expect(!doors.names(device, .write, "devices", "d"))
        let same = doors.callerThere(signed("e", read: ["devices/d", "rooms/7/*"], lastsS: 90))
        #expect(same.grants == device.grants && same.principal != device.principal)
        // An empty list opens nothing, which is not the same as no list.
        let closed = doors.caller(signed("f", read: []))
        #expect(closed.grants != 0 && closed.grants != device.grants)
        #expect(doors.caller(signed("g")).grants == 0)
    }

    @Test func `lists of deleted API keys do not pile up, however fast they come`() throws {
        let registry = GrantRegistry()
        let numbers = try (0..<2000).map { number in
            var grants = Grants()
            grants.add(Array("t/\(number)".utf8), for: .read)
            let kept = try #require(registry.retainedNumber(of: grants, nowS: 1))
            if number > 0 { registry.release(kept) }
            return kept
        }
        var copies = GrantCopies(registry)
        let (inUse, deleted) = (
            copies.topics(of: numbers[0]).count, copies.topics(of: numbers[1]).count
        )
        #expect(inUse > 0 && deleted == 0)
    }

    @Test func `lists are forgotten with their last token, and never mean another`() {
        let registry = GrantRegistry()
        func list(_ number: Int) -> Grants {
            var grants = Grants()
            grants.add(Array("t/\(number)".utf8), for: .read)
            return grants
        }
        let first = registry.findOrAddNumber(of: list(0), endsAtS: 10, nowS: 0)
        var copies = GrantCopies(registry)
        let before = copies.topics(of: first!).count
        #expect(before > 0)
        for number in 1...5000 {
            _ = registry.findOrAddNumber(
                of: list(number), endsAtS: UInt64(number), nowS: UInt64(number))
        }
        let again = registry.findOrAddNumber(of: list(0), endsAtS: 9000, nowS: 6000)
        #expect(again != first)
        var others = GrantCopies(registry)
        let (forgotten, known) = (others.topics(of: first!).count, others.topics(of: again!).count)
        #expect(forgotten == 0 && known == before)
    }

    @Test func `a login that ended on one shard has ended on all`() {
        let doors = Doors()
        var front = Front()
        let token = front.requestLogin("alice", "horse")!.token!
        let alice = doors.caller(token)
        #expect(alice.isSignedIn && doors.callerThere(token) == alice)
        let id = doors.owners.identifier(of: alice.principal.rawValue)
        _ = doors.shared.revocations.apply(.all(user: id, issuedUpToS: UInt64(noonS)), nowS: 0)
        #expect(doors.caller(token) == .nobody && doors.callerThere(token) == .nobody)
    }

    @Test func `a caller is covered by the revocations after its check, and by no earlier one`() {
        let doors = Doors()
        let before = doors.caller(signed("alice"))
        let id = doors.owners.identifier(of: before.principal.rawValue)
        let history = doors.shared.revocations.history
        #expect(!history.covers(before, of: id))
        history.record(.init(of: id, .allLogins))
        let after = doors.caller(signed("alice"))
        #expect(history.covers(before, of: id) && !history.covers(after, of: id))
    }
}
