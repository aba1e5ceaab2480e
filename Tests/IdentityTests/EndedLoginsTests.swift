import Testing

@testable import Identity

@Suite("Logins that end before their tokens") struct EndedLoginsTests {
    private final class Door {
        var ended = EndedLogins()
        var stored: [EndedLogins.End] = []
        /// The keys that the store holds.
        var keys: Set<Identifier> = []

        func store(_ end: EndedLogins.End, nowS: UInt64 = noonS) {
            stored.append(end)
            keys.insert(end.identifier)
            keys.subtract(ended.apply(end, nowS: nowS))
        }

        func logsOut(_ claims: Claims, nowS: UInt64 = noonS) {
            store(
                ended.makeRevocation(
                    login: claims.login, of: claims.subject, nowS: nowS, lifetimeS: 100), nowS: nowS
            )
        }

        func logsOutEverywhere(_ claims: Claims, nowS: UInt64 = noonS) {
            store(ended.makeRevocation(ofAll: claims.subject, nowS: nowS))
        }

        func judges(_ claims: Claims) -> EndedLogins.Renewal {
            ended.decideRenewal(claims, nowS: noonS, lifetimeS: 100)
        }

        /// The next refresh token.
        func renews(_ claims: Claims) -> Claims? {
            guard case .renewed(let end, let token) = judges(claims) else { return nil }
            store(end)
            var next = claims
            next.token = token
            return next
        }

        func lets(_ claims: Claims) -> Bool { ended.isInForce(claims) }
        var count: Int { ended.count }

        /// Gives the user of `claims()` a password. True: logins have ended.
        func learnsPassword(salt: UInt8, state: Account.State = .active) -> Bool {
            let random = [UInt8](repeating: salt, count: 32)
            let password = PasswordHash(unmatchable: random.span.bytes, cost: .standard)
            return ended.updatePassword(
                of: Account(
                    id: claims().subject, name: claims().name, password: password, state: state,
                    createdAtMs: 0))
        }

        func logsIn(atS: UInt64, peers: LoginPeers = .database) -> Claims {
            var new = claims(issuedAtS: atS)
            new.login = ended.makeLoginID(
                of: new.subject, random: identifier(atS),
                earliestStartS: peers.earliestStartS(nowS: atS))
            return new
        }

        func reads(_ key: Identifier, _ text: [UInt8]) {
            guard let end = EndedLogins.End(key, encoded: text.span.bytes) else {
                Issue.record("\(String(decoding: text, as: UTF8.self)) can't be read")
                return
            }
            store(end)
        }
    }

    private func login(_ number: UInt64, of user: UInt64 = 1, issuedAtS: UInt64 = noonS) -> Claims {
        var claims = claims(issuedAtS: issuedAtS, number: user)
        claims.login = identifier(100 + number)
        return claims
    }

    @Test func `a node that has missed the end of all logins can't renew one past it`() {
        let door = Door()
        _ = door.learnsPassword(salt: 1)
        var renewed = door.logsIn(atS: noonS - 10)
        door.logsOutEverywhere(renewed)
        renewed.issuedAtS = noonS + 10
        #expect(!door.lets(renewed))
        #expect(door.lets(door.logsIn(atS: noonS + 10)))
    }

    @Test(arguments: [LoginPeers.none, .cluster(agreedS: noonS)], [1, 60, 7200] as [UInt64])
    func `a slow clock ends the logins of a fast one, and the next login works`(
        peers: LoginPeers, aheadS: UInt64
    ) {
        let door = Door()
        for nowS in [noonS - 60, noonS + aheadS, noonS - 60] {
            let logins = [noonS - 60, noonS + aheadS].map { door.logsIn(atS: $0, peers: peers) }
            #expect(logins.allSatisfy(door.lets))
            door.logsOutEverywhere(claims(), nowS: nowS)
            #expect(!logins.contains(where: door.lets))
        }
    }

    @Test func `a node that has missed an earlier logout still ends the login that asks`() {
        let (fast, slow) = (Door(), Door())
        fast.logsOutEverywhere(claims(), nowS: noonS + 20)
        let mine = fast.logsIn(atS: noonS + 20, peers: .cluster(agreedS: noonS))
        for everywhere in [false, true] {
            let end = slow.ended.makeRevocation(
                login: mine.login, of: mine.subject, everywhere: everywhere, nowS: noonS,
                lifetimeS: 100)
            let both = Door()
            both.store(end)
            both.store(fast.stored[0])
            #expect(!both.lets(mine))
        }
    }

    @Test func `a logout whose login has ended meanwhile spares newer logins`() {
        let door = Door()
        let old = door.logsIn(atS: noonS)
        door.logsOutEverywhere(old)
        let end = door.ended.makeRevocation(
            login: old.login, of: old.subject, everywhere: true, nowS: noonS + 5, lifetimeS: 100)
        #expect(end == door.stored[0])
    }

    @Test func `a disabled account ends its logins and push hooks without a revocation`() {
        let door = Door()
        _ = door.learnsPassword(salt: 1)
        let (mine, era) = (door.logsIn(atS: noonS), door.ended.era(of: claims().subject))
        #expect(door.learnsPassword(salt: 1, state: .inactive))
        #expect(!door.learnsPassword(salt: 1, state: .inactive))
        let hasEraEnded = era.hasEnded(by: door.ended.era(of: mine.subject))
        #expect(!door.lets(mine) && hasEraEnded)
    }

    @Test func `who logs out keeps the logins on other devices`() {
        let door = Door()
        let (phone, laptop) = (login(1), login(2))
        door.logsOut(phone)
        #expect(!door.lets(phone))
        #expect(door.lets(laptop))
    }

    @Test func `who logs out everywhere may log in again within the same second`() {
        let door = Door()
        let (phone, other) = (login(1), login(3, of: 2))
        for _ in 0..<3 {
            door.logsOutEverywhere(phone)
            #expect(!door.lets(phone))
            let next = door.logsIn(atS: noonS)
            #expect(door.lets(next))
            #expect(door.lets(other))
            door.logsOutEverywhere(phone)
            #expect(!door.lets(next))
        }
    }

    @Test func `a login is one record, and knows every refresh token that was used`() throws {
        let door = Door()
        var tokens = [login(1)]
        for last in 0..<2000 { tokens.append(try #require(door.renews(tokens[last]))) }
        #expect(door.keys.count == 1)
        #expect(tokens.dropLast().allSatisfy { door.judges($0) == .reused })
        door.logsOut(tokens[0])
        #expect(door.keys.count == 1 && door.judges(tokens[2000]) == .ended)
    }

    @Test func `a renewal on another node does not undo a logout`() {
        let (here, there) = (Door(), Door())
        here.logsOut(login(1))
        #expect(there.renews(login(1)) != nil && here.keys.isDisjoint(with: there.keys))
        here.store(there.stored[0])
        #expect(!here.lets(login(1)))
    }

    @Test func `a logout without its user is of a version before 1_3_0`() {
        let door = Door()
        door.logsOut(login(1))
        let text = Array(#"{"until":\#(noonS + 100)}"#.utf8)
        let isOlder = [text, door.stored[0].encoded].map {
            EndedLogins.End.isOfOlderVersion($0.span.bytes)
        }
        #expect(isOlder == [true, false])
    }

    @Test func `what was stored holds after a restart, in whatever order it is read`() {
        let door = Door()
        let (phone, laptop, other) = (login(1), login(2), login(3, of: 2))
        door.logsOut(phone)
        let renewed = door.renews(laptop).flatMap(door.renews)
        door.logsOutEverywhere(other, nowS: noonS + 9)
        door.logsOutEverywhere(other, nowS: noonS + 1)
        for stored in [door.stored, door.stored.reversed()] {
            let next = Door()
            for end in stored { next.reads(end.identifier, end.encoded) }
            #expect(next.stored == stored)
            #expect(next.judges(laptop) == .reused && renewed.flatMap(next.renews) != nil)
            #expect(!next.lets(phone))
            #expect(next.lets(laptop))
            #expect(!next.lets(login(5, of: 2, issuedAtS: noonS + 9)))
        }
        for text in ["{}", #"{"until":"5"}"#, #"{"until":5,"until":6}"#, #"{"else":5}"#, ""] {
            let isRead =
                EndedLogins.End(identifier(1), encoded: Array(text.utf8).span.bytes) != nil
            #expect(!isRead, "\(text)")
        }
    }

    @Test func `a logout everywhere is stored in the form that older nodes read`() {
        let end = EndedLogins.End.all(user: identifier(1), issuedUpToS: 5)
        #expect(end.identifier == identifier(1))
        #expect(end.encoded == Array(#"{"issued_up_to":5}"#.utf8))
    }

    @Test func `what would have ended by itself is forgotten`() {
        let door = Door()
        for number in 0..<5000 as Range<UInt64> {
            door.logsOut(login(number), nowS: noonS + number)
        }
        #expect(door.count < 2000 && door.lets(login(5000)))
    }

    @Test func `who has too many logins loses only their own`() throws {
        let door = Door()
        let (first, other) = (try #require(door.renews(login(0))), login(5000, of: 2))
        for number in 1..<UInt64(EndedLogins.ofUserMax) { door.logsOut(login(number)) }
        #expect(door.judges(login(4000)) == .tooMany)
        #expect(door.renews(first) != nil && door.renews(other) != nil)
        door.logsOut(login(4000))
        #expect(!door.lets(login(4000)) && !door.lets(first) && door.lets(other))
        #expect(door.keys.count == 2 && door.count == 2)
    }

    @Test func `a login with my former password ends, even if a cut-off node made it later`() {
        let (majority, cutOff) = (Door(), Door())
        for door in [majority, cutOff] { #expect(!door.learnsPassword(salt: 1)) }
        #expect(majority.learnsPassword(salt: 2))
        majority.logsOutEverywhere(claims())
        let mine = majority.logsIn(atS: noonS + 1)
        let stolen = cutOff.logsIn(atS: noonS + 5)
        #expect(cutOff.lets(stolen))
        #expect(cutOff.learnsPassword(salt: 2))
        for door in [majority, cutOff] {
            #expect(!door.learnsPassword(salt: 2), "the same password again ends nothing")
            #expect(!door.lets(stolen) && door.judges(stolen) == .ended)
            #expect(door.lets(mine) && door.renews(mine) != nil)
        }
    }

    @Test func `logins without a tag, and of accounts not heard of yet, go on`() {
        let door = Door()
        _ = door.learnsPassword(salt: 1)
        #expect(door.lets(claims()))
        #expect(Door().lets(door.logsIn(atS: noonS)))
    }
}
