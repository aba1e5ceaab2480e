import Identity
import Keyspace
import Testing

@testable import Storage

/// The users of a node without records. The test plays the shards.
private struct Users {
    let owners: OwnerNumbers
    var quota: Quota?
    private var strangers: UInt64 = 1 << 40

    init(namesMax: Int = OwnerNumbers.namesMax) {
        owners = .make(namesMax: namesMax, arrivalsPerRoundMin: 1)
    }

    static func id(_ user: UInt64) -> Identifier { Identifier(high: 7, low: user) }

    @discardableResult
    func signIn(_ user: UInt64) -> (owner: RecordOwner, isNew: Bool)? {
        let name = Array("user\(user)".utf8)
        return owners.signIn(Self.id(user), name: name.span.bytes).map {
            (RecordOwner(rawValue: $0.number), $0.isNew)
        }
    }

    /// Runs rounds, and returns the names that the last one wants stored. `shards` marks what is held.
    @discardableResult
    mutating func runRounds(_ count: Int, shards: (OwnerNumbers) -> Void = { _ in }) -> [String] {
        var unstored: [String] = []
        for _ in 0..<count {
            while !owners.beginRound() {
                strangers += 1
                signIn(strangers)
            }
            shards(owners)
            unstored = []
            var cursor: Int? = 0
            while cursor != nil {
                unstored += owners.forgetAbsentUsers(from: &cursor, count: 100, quota: quota)
                    .map { String(decoding: $0.name, as: UTF8.self) }
            }
            owners.endRound(work: 0)
        }
        return unstored
    }
}

@Suite("Forgetting users") struct ForgettingUsersTests {
    @Test func `a user outlasts one round without a use, and not two`() {
        var users = Users()
        users.signIn(1)
        users.runRounds(1)
        #expect(users.owners.contains(Users.id(1)))
        users.runRounds(1)
        #expect(!users.owners.contains(Users.id(1)))
    }

    @Test func `a number that is held stays, and so does one that is kept for good`() throws {
        var users = Users()
        let (held, pinned) = try (#require(users.signIn(1)).owner, #require(users.signIn(2)).owner)
        users.owners.keepForever(pinned)
        users.runRounds(20) { $0.keep(held) }
        #expect(users.signIn(1)?.owner == held)
        #expect(users.owners.text(held.rawValue) == "user1")
        #expect(users.owners.identifier(of: pinned.rawValue) == Users.id(2))
    }

    @Test func `a forgotten number names nobody, even when its slot has a new user`() throws {
        var users = Users()
        let old = try #require(users.signIn(1)).owner
        users.runRounds(2)
        let heir = try #require(
            (2..<10).compactMap { users.signIn($0)?.owner }.first { $0.slot == old.slot })
        #expect(heir != old)
        #expect(!users.owners.keep(old))
        #expect(users.owners.text(old.rawValue) == "")
        #expect(users.owners.identifier(of: old.rawValue).high == 0)
        #expect(users.owners.identifier(of: old.rawValue) != OwnerNumbers.nobody)
        let returned = try #require(users.signIn(1))
        #expect(returned.isNew && returned.owner != old)
    }

    @Test func `users come and go through few slots, and no number is given twice`() throws {
        var users = Users()
        var numbers = Set<RecordOwner>()
        let stayers = (0..<50).compactMap { users.signIn($0)?.owner }
        // More rounds than a slot has numbers.
        for round in UInt64(1)...1600 {
            for user in round * 100..<round * 100 + 10 {
                numbers.insert(try #require(users.signIn(user)).owner)
            }
            users.runRounds(1) { owners in for stayer in stayers { owners.keep(stayer) } }
        }
        #expect(numbers.count == 16_000)
        #expect(numbers.allSatisfy { $0.slot < 200 })
        #expect(users.owners.count < 100)
        #expect((0..<50).map { users.signIn($0)?.owner } == stayers)
    }

    @Test func `the limit counts only the users who are present`() {
        var users = Users(namesMax: 3)
        #expect((1...4).map { users.signIn($0) != nil } == [true, true, true, false])
        users.runRounds(2)
        #expect(users.signIn(4) != nil)
    }

    @Test func `a new user inherits no counters of a quota`() throws {
        var users = Users()
        let quota = Quota(Quota.Amount(keys: 1, bytes: 100))
        defer { quota.destroy() }
        users.quota = quota
        let owner = try #require(users.signIn(1)).owner
        do {
            let reservation = Quota.Reservation(bytes: 10, of: owner, in: quota)
            withExtendedLifetime(reservation) { _ = users.runRounds(5) }
        }
        #expect(users.owners.contains(Users.id(1)))
        users.runRounds(1)
        #expect(!users.owners.contains(Users.id(1)))
    }

    @Test func `a user stays while a record has the name, which goes only when the user is absent`()
    {
        var users = Users()
        let (id, name) = (Users.id(1), Array("user1".utf8))
        users.signIn(1)
        #expect(!users.owners.releaseStoredName(of: id))
        users.runRounds(5) { $0.addStoredName(name.span.bytes, of: id) }
        #expect(users.owners.contains(id))
        #expect(users.owners.releaseStoredName(of: id))
        #expect(users.signIn(1)?.isNew == true)
        #expect(users.signIn(1)?.isNew == false)
    }

    @Test func `a name that is needed and has no record is stored again`() throws {
        var users = Users()
        let owner = try #require(users.signIn(1)).owner
        #expect(users.runRounds(3) { $0.keep(owner) }.contains("user1"))
        #expect(users.owners.nameToRestore(of: Users.id(1)) == Array("user1".utf8))
        // Otherwise two members would hand an absent user's name back and forth.
        let name = Array("user2".utf8)
        users.owners.addStoredName(name.span.bytes, of: Users.id(2), isArrival: true)
        #expect(users.owners.nameToRestore(of: Users.id(2)) == nil)
    }

    @Test func `only new users make a round due`() {
        var users = Users()
        users.signIn(1)
        users.runRounds(1) { $0.addStoredName(Array("user1".utf8).span.bytes, of: Users.id(1)) }
        users.signIn(1)
        #expect(!users.owners.isRoundDue)
        users.signIn(2)
        #expect(users.owners.isRoundDue)
    }

    @Test(arguments: [2, 65_535, 65_536, 196_607, 196_608, 1_000_000, 8_323_071])
    func `all numbers of a slot lead back to it, and fit a record`(slot: Int) {
        let numbers = Array(sequence(first: RecordOwner(firstIn: slot)) { $0.nextInSlot })
        #expect((8...512).contains(numbers.count))
        #expect(numbers.allSatisfy { $0.slot == slot && $0.isNamed && $0.mayBeForgotten })
    }

    @Test(arguments: [8_323_072, RecordOwner.slotCount - 1])
    func `the last slots keep their users`(slot: Int) {
        let owner = RecordOwner(firstIn: slot)
        #expect(owner.slot == slot && owner.isNamed)
        #expect(!owner.mayBeForgotten && owner.nextInSlot == nil)
    }
}
