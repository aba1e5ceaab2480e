import TestBytes
import Testing

@testable import Identity

/// Logins with a worker and a store that are done at once when they are let, a clock that stands
/// still, and hashes that cost nothing: what is hashed is looked up.
private struct Office: ~Copyable {
    var logins: Logins
    var nowS: UInt64 = 1000
    /// Whether the store takes what it is given.
    var takes = true
    private(set) var hashes = 0
    /// The users in the store and their secrets.
    private(set) var owners: [String: String] = [:]
    private var secrets: [[UInt8]: String] = [:]
    private var caller: UInt64 = 1 << 32

    init(admin: String? = nil, _ change: (inout Logins.Settings) -> Void = { _ in }) {
        var settings = Logins.Settings()
        change(&settings)
        let random = (0..<Logins.randomBytes).map { UInt8($0) }
        logins = Logins(
            settings, admin: admin.map { SharedSecret(secret($0)) }, random: random.span.bytes)
    }

    mutating func requestLogin(
        _ user: String, _ text: String, from: String = "192.0.2.1", caller: UInt64,
        onlyKnown: Bool = false, isLocal: Bool = false, newSecret: String? = nil
    ) -> Logins.Verdict? {
        logins.beginLogin(
            name(user), secret(text), from: address(from), caller: caller, onlyKnown: onlyKnown,
            isLocal: isLocal, newSecret: newSecret.map { SharedSecret(secret($0)) },
            nowNs: nowS * second)
    }

    mutating func changes(_ user: String, from text: String, to newSecret: String) -> Logins
        .Verdict?
    {
        caller += 1
        return requestLogin(user, text, caller: caller, newSecret: newSecret)
            ?? collectVerdicts()[caller]
    }

    /// Makes the next hash; false where there is none to make.
    mutating func hashes(fails: Bool = false) -> Bool {
        guard let hashing = logins.takeNextHashJob() else { return false }
        hashes += 1
        let text = hashing.text
        switch hashing.work {
        case .compare(let password):
            logins.didComparePassword(
                attempt: hashing.attempt, matches: fails ? nil : secrets[password.encoded] == text,
                nowNs: nowS * second)
        case .derive:
            let salt = [UInt8](repeating: UInt8(truncatingIfNeeded: hashes), count: 16)
            let random = Array("\(hashes)".utf8) + [UInt8](repeating: 0, count: 32) + salt
            let password = PasswordHash(unmatchable: random.span.bytes, cost: .standard)
            secrets[password.encoded] = text
            logins.didHashNewPassword(
                attempt: hashing.attempt, password: fails ? nil : password,
                id: identifier(UInt64(hashes)), nowMs: nowS * 1000, nowNs: nowS * second)
        }
        return true
    }

    mutating func stores() -> Bool {
        guard let (attempt, account) = logins.takeNextAccountToStore() else { return false }
        if takes {
            #expect(
                owners[account.name.text] == nil || logins.account(named: account.name) != nil,
                "\(account.name.text) was made twice")
            owners[account.name.text] = secrets[account.password.encoded]
        }
        logins.didStore(attempt: attempt, isStored: takes, nowNs: nowS * second)
        return true
    }

    /// Everything that is pending, to its end.
    mutating func collectVerdicts() -> [UInt64: Logins.Verdict] {
        while hashes() || stores() {}
        var replies: [UInt64: Logins.Verdict] = [:]
        while let reply = logins.nextResult() {
            #expect(replies[reply.caller] == nil, "asker \(reply.caller) was answered twice")
            replies[reply.caller] = reply.verdict
        }
        return replies
    }

    /// One login from start to end.
    mutating func logsIn(
        _ user: String, _ text: String, from: String = "192.0.2.1", onlyKnown: Bool = false
    ) -> Logins.Verdict? {
        caller += 1
        return requestLogin(user, text, from: from, caller: caller, onlyKnown: onlyKnown)
            ?? collectVerdicts()[caller]
    }
}

private func secret(_ text: String) -> Secret { Secret(Array(text.utf8).span.bytes)! }

extension Logins.HashJob {
    fileprivate var text: String {
        func read(_ secret: borrowing Secret) -> String {
            secret.bytes.withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
        }
        return read(secret.secret)
    }
}

extension Logins.Verdict {
    fileprivate var isCreated: Bool { if case .created = self { true } else { false } }
    fileprivate var isAccepted: Bool { if case .accepted = self { true } else { false } }
    fileprivate var isThrottled: Bool { if case .throttled = self { true } else { false } }
}

@Suite("Logins") struct LoginsTests {
    @Test func `a thousand connections of a pool that begin at once cost one hash`() {
        var office = Office()
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        // As after a restart, or when the secret was confirmed too long ago.
        office.nowS += 301
        for caller in 0..<UInt64(1000) {
            #expect(
                office.requestLogin("alice", "horse", caller: caller, onlyKnown: caller % 2 == 0)
                    == nil)
        }
        let replies = office.collectVerdicts()
        #expect(replies.count == 1000 && replies.values.allSatisfy(\.isAccepted))
        #expect(office.hashes == 2)
        // And for five minutes they cost none.
        office.nowS += 299
        for _ in 0..<1000 {
            #expect(office.requestLogin("alice", "horse", caller: 1)?.isAccepted == true)
        }
        #expect(office.hashes == 2)
        office.nowS += 2
        #expect(office.requestLogin("alice", "horse", caller: 1) == nil)
    }

    @Test func `a wrong secret in a pool's configuration is one failure each time it begins`() {
        var office = Office()
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        for round in 0..<9 {
            for caller in 0..<UInt64(100) {
                #expect(
                    office.requestLogin("alice", "old", caller: caller) == nil, "round \(round)")
            }
            #expect(office.collectVerdicts().values.allSatisfy { $0 == .wrongSecret })
        }
        #expect(office.logsIn("alice", "horse")?.isAccepted == true)
    }

    @Test func `ten users who log in at once all get in, and so do fifty`() {
        for count in [10, 50] as [UInt64] {
            var office = Office()
            for caller in 0..<count {
                let from = "192.0.2.\(caller / 10)"
                #expect(
                    office.requestLogin("user\(caller)", "s\(caller)", from: from, caller: caller)
                        == nil)
            }
            #expect(office.collectVerdicts().values.count(where: \.isCreated) == Int(count))
            office.nowS += 1000
            for caller in 0..<count {
                #expect(office.requestLogin("user\(caller)", "s\(caller)", caller: caller) == nil)
            }
            #expect(office.collectVerdicts().values.count(where: \.isAccepted) == Int(count))
        }
    }

    @Test func `of many guesses sent at once no more are compared than one after the other`() {
        var office = Office()
        #expect(office.logsIn("alice", "horse", from: "192.0.2.7")?.isCreated == true)
        for caller in 0..<UInt64(60) {
            #expect(
                office.requestLogin("alice", "guess \(caller)", from: "10.0.0.1", caller: caller)
                    == nil)
        }
        let replies = office.collectVerdicts().values
        #expect(replies.count { $0 == .wrongSecret } == 10)
        #expect(replies.count(where: \.isThrottled) == 50)
        #expect(office.hashes == 11)
    }

    @Test func `who has to wait learns nothing from the right secret, though others just used it`()
    {
        var office = Office(admin: "operator")
        #expect(office.logsIn("alice", "horse", from: "192.0.2.7")?.isCreated == true)
        for user in ["alice", "admin"] {
            for guess in 0..<10 {
                #expect(office.logsIn(user, "\(guess)", from: "10.0.0.1") == .wrongSecret)
            }
        }
        #expect(office.logsIn("alice", "horse", from: "192.0.2.7")?.isAccepted == true)
        let hashes = office.hashes
        for (user, right) in [("alice", "horse"), ("admin", "operator")] {
            let replies = [right, "wrong"].map { office.logsIn(user, $0, from: "10.0.0.1") }
            #expect(replies == [.throttled(retryAfterS: 60), .throttled(retryAfterS: 60)])
            #expect(office.logsIn(user, right, from: "192.0.2.8")?.isAccepted == true)
        }
        #expect(office.hashes == hashes)
    }

    @Test func `a name that nobody has takes a hash to refuse, as a wrong secret does`() {
        var office = Office()
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        for user in ["alice", "nobody"] {
            for guess in 0..<10 {
                let before = office.hashes
                let verdict = office.logsIn(
                    user, "\(guess)", from: "10.0.0.1", onlyKnown: true)
                #expect(verdict == .wrongSecret && office.hashes == before + 1, "\(user)")
            }
            #expect(
                office.logsIn(user, "x", from: "10.0.0.1", onlyKnown: true)?.isThrottled == true)
        }
        #expect(office.logins.accountCount == 1)
    }

    @Test func `a secret that was changed is forgotten at once`() {
        var office = Office()
        guard case .created(let id, _) = office.logsIn("alice", "horse") else {
            Issue.record("alice was not made")
            return
        }
        #expect(office.requestLogin("alice", "horse", caller: 1)?.isAccepted == true)
        let other = PasswordHash(
            unmatchable: [UInt8](repeating: 7, count: 32).span.bytes, cost: .standard)
        office.logins.addStoredAccount(
            Account(id: id, name: name("alice"), password: other, createdAtMs: 1))
        #expect(office.logsIn("alice", "horse") == .wrongSecret)
    }

    @Test func `a secret that changes while it is compared is compared again`() {
        var office = Office()
        guard case .created(let id, _) = office.logsIn("alice", "horse") else {
            Issue.record("alice was not made")
            return
        }
        office.nowS += 1000
        #expect(office.requestLogin("alice", "horse", caller: 1) == nil)
        let hashing = office.logins.takeNextHashJob()!
        let other = PasswordHash(
            unmatchable: [UInt8](repeating: 7, count: 32).span.bytes, cost: .standard)
        office.logins.addStoredAccount(
            Account(id: id, name: name("alice"), password: other, createdAtMs: 1))
        office.logins.didComparePassword(
            attempt: hashing.attempt, matches: true, nowNs: office.nowS * second)
        #expect(office.collectVerdicts() == [1: .wrongSecret])
    }

    @Test func `a user who was shut out is told so by the right secret only`() {
        var office = Office()
        #expect(office.logsIn("bob", "horse")?.isCreated == true)
        guard case .accepted(let id, _) = office.logsIn("bob", "horse") else {
            Issue.record("bob is not known")
            return
        }
        office.nowS += 1000
        #expect(office.requestLogin("bob", "horse", caller: 1) == nil)
        let hashing = office.logins.takeNextHashJob()!
        guard case .compare(let password) = hashing.work else {
            Issue.record("nothing to compare")
            return
        }
        office.logins.addStoredAccount(
            Account(
                id: id, name: name("bob"), password: password, state: .inactive, createdAtMs: 1))
        office.logins.didComparePassword(
            attempt: hashing.attempt, matches: nil, nowNs: office.nowS * second)
        #expect(office.logsIn("bob", "horse") == .notAllowed)
        #expect(office.logsIn("bob", "other") == .wrongSecret)
        #expect(office.logsIn("bob", "horse") == .notAllowed)
    }

    @Test func `a secret is changed by who knows the present one`() {
        var office = Office(admin: "operator")
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        #expect(office.changes("alice", from: "hose", to: "mine now") == .wrongSecret)
        #expect(office.changes("bob", from: "horse", to: "mine now") == .wrongSecret)
        #expect(office.changes("admin", from: "operator", to: "mine now") == .notAllowed)
        #expect(office.logsIn("alice", "horse")?.isAccepted == true)
        guard case .changed(_, name("alice")) = office.changes("alice", from: "horse", to: "zebra")
        else {
            Issue.record("the right secret did not change it")
            return
        }
        #expect(office.logsIn("alice", "horse") == .wrongSecret)
        let hashes = office.hashes
        #expect(office.logsIn("alice", "zebra")?.isAccepted == true)
        #expect(office.hashes == hashes, "the new secret was confirmed a moment ago")
        // The store refuses: the old one holds.
        office.takes = false
        #expect(office.changes("alice", from: "zebra", to: "gnu") == .busy)
        #expect(office.logsIn("alice", "zebra")?.isAccepted == true)
    }

    @Test func `a changed secret does not undo what the admin does meanwhile`() {
        var office = Office()
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        #expect(office.requestLogin("alice", "horse", caller: 1, newSecret: "zebra") == nil)
        guard let now = office.logins.account(named: name("alice")),
            let disabled = office.logins.beginChange(of: now, to: .inactive)
        else {
            Issue.record("alice can't be disabled")
            return
        }
        let replies = office.collectVerdicts()
        #expect(replies[1] == .busy)
        office.logins.addStoredAccount(disabled)
        office.logins.endChange(of: disabled.name)
        #expect(office.logsIn("alice", "horse") == .notAllowed)
    }

    @Test func `nobody gets the name of a deleted user, and a disabled one may come back`() {
        var office = Office()
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        func becomes(_ state: Account.State) {
            guard let now = office.logins.account(named: name("alice")),
                let account = office.logins.beginChange(of: now, to: state)
            else {
                Issue.record("alice can't become \(state)")
                return
            }
            office.logins.addStoredAccount(account)
            office.logins.endChange(of: account.name)
        }
        becomes(.inactive)
        #expect(office.logsIn("alice", "horse") == .notAllowed)
        #expect(office.changes("alice", from: "horse", to: "zebra") == .notAllowed)
        becomes(.active)
        #expect(office.logsIn("alice", "horse")?.isAccepted == true)
        becomes(.deleted)
        for secret in ["horse", "another"] {
            #expect(office.logsIn("alice", secret) == .wrongSecret)
        }
        becomes(.active)
        #expect(office.logsIn("alice", "horse") == .wrongSecret)
        let states = office.logins.accounts(from: 0, limit: 10).map(\.state)
        #expect(states == [.deleted])
    }

    @Test func `admin is who has the operator's secret, and default is nobody`() {
        var with = Office(admin: "correct horse")
        let replies = ["correct horse", "correct hors", "correct horse ", "x"].map {
            with.logsIn("admin", $0)
        }
        #expect(replies[0] == .accepted(.admin, .admin))
        #expect(replies[1...].allSatisfy { $0 == .wrongSecret })
        #expect(with.logsIn("default", "correct horse") == .notAllowed)
        var without = Office()
        #expect(without.logsIn("admin", "correct horse") == .notAllowed)
        #expect(with.hashes + without.hashes == 0)
    }

    @Test func `one address that wants a hundred hashes keeps nobody else waiting`() {
        var office = Office()
        var taken: UInt64 = 0
        for caller in 0..<UInt64(200) {
            let verdict = office.requestLogin(
                "q\(caller)", "s", from: "10.0.0.1", caller: caller, onlyKnown: true)
            if verdict == nil { taken += 1 }
        }
        #expect(taken == 64)
        #expect(office.requestLogin("alice", "horse", from: "192.0.2.7", caller: 1000) == nil)
        #expect((office.hashes(), office.hashes(), office.stores()) == (true, true, true))
        while office.stores() {}
        var verdicts: [UInt64: Logins.Verdict] = [:]
        while let reply = office.logins.nextResult() { verdicts[reply.caller] = reply.verdict }
        #expect(verdicts[1000]?.isCreated == true, "\(verdicts.keys)")
    }

    @Test func `alice logs in while strangers from everywhere take all slots`() {
        // From where she was before, and from elsewhere, as after a restart.
        for home in ["192.0.2.7", "192.0.2.8"] {
            var office = Office { $0.attemptsMax = 8 }
            #expect(office.logsIn("alice", "horse", from: "192.0.2.7")?.isCreated == true)
            // Her secret has to be hashed again.
            office.nowS += 1000
            for caller in 0..<UInt64(8) {
                let from = "10.0.0.\(caller)"
                #expect(office.requestLogin("new\(caller)", "s", from: from, caller: caller) == nil)
            }
            #expect(office.requestLogin("new", "s", from: "10.0.1.1", caller: 98) == .busy)
            #expect(office.requestLogin("alice", "horse", from: home, caller: 99) == nil)
            #expect(office.logins.nextResult()?.verdict == .busy, "one stranger gave way")
            // At most the hash that has begun and one more come before hers.
            for _ in 0..<3 { #expect(office.hashes() == true) }
            var verdicts: [UInt64: Logins.Verdict] = [:]
            while let reply = office.logins.nextResult() {
                verdicts[reply.caller] = reply.verdict
            }
            #expect(verdicts[99]?.isAccepted == true, "\(verdicts)")
        }
    }

    @Test func `two addresses that take all slots give them up to a third`() {
        var office = Office { $0.attemptsMax = 8 }
        for caller in 0..<UInt64(8) {
            let from = "10.0.0.\(caller % 2)"
            #expect(office.requestLogin("new\(caller)", "s", from: from, caller: caller) == nil)
        }
        for caller in 10..<UInt64(12) {
            #expect(
                office.requestLogin("u\(caller)", "s", from: "192.0.2.7", caller: caller) == nil)
        }
        // Each of the two lost its newest; the third now has nearly as many as they.
        #expect(office.requestLogin("u12", "s", from: "192.0.2.7", caller: 12) == .busy)
        let replies = office.collectVerdicts()
        #expect(Set(replies.filter { $0.value == .busy }.keys) == [6, 7])
        #expect(replies.values.count(where: \.isCreated) == 8)
    }

    @Test func `one address creates twenty accounts at once, then one every five seconds`() {
        var office = Office()
        func subscriber(_ number: Int) -> String { "2001:db8::\(number + 1)" }
        for number in 0..<20 {
            let verdict = office.logsIn("u\(number)", "s", from: subscriber(number))
            #expect(verdict?.isCreated == true, "\(number)")
        }
        let hashes = office.hashes
        #expect(office.logsIn("more", "s", from: subscriber(20)) == .throttled(retryAfterS: 5))
        #expect(office.hashes == hashes)
        // Its users still log in, others still create accounts, and so does this machine.
        #expect(office.logsIn("u0", "s", from: subscriber(20))?.isAccepted == true)
        #expect(office.logsIn("other", "s", from: "2001:db8:0:1::1")?.isCreated == true)
        for caller in 0..<UInt64(50) {
            let verdict = office.requestLogin(
                "local\(caller)", "s", from: "127.0.0.1", caller: caller, isLocal: true)
            #expect(verdict == nil)
        }
        #expect(office.collectVerdicts().values.count(where: \.isCreated) == 50)
        office.nowS += 5
        #expect(office.logsIn("more", "s", from: subscriber(20))?.isCreated == true)
        #expect(office.logsIn("evenmore", "s", from: subscriber(20))?.isThrottled == true)
    }

    @Test func `too many who ask are told to come again, and the rest are answered`() {
        var office = Office {
            $0.attemptsMax = 4
            $0.callersMax = 10
        }
        var busy = 0
        for caller in 0..<UInt64(100) {
            let from = "10.0.0.\(caller % 8)"
            if office.requestLogin("u\(caller % 8)", "s", from: from, caller: caller) == .busy {
                busy += 1
            }
        }
        // Each of four addresses gets two places, and two stay free.
        #expect(busy == 92)
        #expect(office.logins.waitingCount == 8)
        #expect(office.collectVerdicts().count == 8)
        #expect(office.logins.waitingCount == 0)
    }

    @Test func `a flood of equal logins from one address keeps no other address out`() {
        var office = Office { $0.callersMax = 100 }
        for caller in 0..<UInt64(200) {
            _ = office.requestLogin(
                "nobody", "s", from: "10.0.0.1", caller: caller, onlyKnown: true)
        }
        #expect(office.logins.waitingCount == 50)
        #expect(office.requestLogin("alice", "s", from: "10.0.0.2", caller: 200) == nil)
        #expect(office.collectVerdicts()[200]?.isCreated == true)
    }

    @Test func `an e-mail address that has moved to another account still logs in`() {
        var office = Office()
        let email = EMailAddress(Array("ada@example.org".utf8))!
        let random = [UInt8](repeating: 0, count: 32)
        let password = PasswordHash(unmatchable: random.span.bytes, cost: .standard)
        var old = Account(
            id: identifier(1), name: name("old"), email: email, password: password, createdAtMs: 0)
        office.logins.addStoredAccount(old)
        office.logins.addStoredAccount(
            Account(
                id: identifier(2), name: name("new"), email: email, password: password,
                createdAtMs: 0))
        old.email = nil
        office.logins.addStoredAccount(old)
        #expect(office.logins.name(of: email) == name("new"))
    }

    @Test func `accounts under way count against the bound, and those there still log in`() {
        var office = Office { $0.accountsMax = 2 }
        #expect(office.logsIn("a", "s")?.isCreated == true)
        #expect(office.requestLogin("b", "s", caller: 1) == nil)
        #expect(office.requestLogin("c", "s", caller: 2) == .full)
        #expect(office.logsIn("a", "s")?.isAccepted == true)
        #expect(office.collectVerdicts().isEmpty || office.logins.accountCount == 2)
        #expect(office.logsIn("c", "s") == .full)
    }

    @Test func `an account that the store refuses is none, and its name stays free`() {
        var office = Office()
        office.takes = false
        #expect(office.logsIn("alice", "horse") == .busy)
        #expect(office.logins.accountCount == 0)
        office.takes = true
        #expect(office.logsIn("alice", "other")?.isCreated == true)
    }

    @Test func `an account that another node made first wins over ours`() {
        var office = Office()
        #expect(office.requestLogin("alice", "horse", caller: 1) == nil)
        #expect(office.hashes() == true)
        let password = PasswordHash(
            unmatchable: [UInt8](repeating: 7, count: 32).span.bytes, cost: .standard)
        office.logins.addStoredAccount(
            Account(id: identifier(9), name: name("alice"), password: password, createdAtMs: 1))
        office.takes = false
        #expect(office.collectVerdicts() == [1: .wrongSecret])
    }

    @Test func `a hash that could not be made is nobody's failure`() {
        var office = Office()
        #expect(office.requestLogin("alice", "horse", caller: 1) == nil)
        #expect(office.hashes(fails: true) == true)
        #expect(office.collectVerdicts() == [1: .busy])
        #expect(office.logsIn("alice", "horse")?.isCreated == true)
        for _ in 0..<40 {
            office.nowS += 1000
            #expect(office.requestLogin("alice", "horse", caller: 1) == nil)
            #expect(office.hashes(fails: true) == true)
            #expect(office.collectVerdicts() == [1: .busy])
        }
    }

    @Test func `who went away is not answered, and nothing is hashed for nobody`() {
        var office = Office()
        for caller in 0..<UInt64(40) {
            #expect(office.requestLogin("u\(caller / 2)", "s", caller: caller) == nil)
        }
        for caller in 0..<UInt64(38) { office.logins.cancel(caller: caller) }
        #expect(Set(office.collectVerdicts().keys) == [38, 39])
        // One had begun.
        #expect(office.hashes == 2)
        #expect(office.logins.accountCount == 1)
        #expect(office.requestLogin("u0", "other", caller: 1) == nil)
        #expect(office.collectVerdicts()[1]?.isCreated == true)
    }

    /// Names, secrets and addresses at random, people who leave, a store that refuses now and then.
    @Test(arguments: 0..<UInt64(40))
    func `in any crowd everybody is answered once, and truly`(_ round: UInt64) {
        var random = SplitMix(state: round)
        var office = Office { $0.attemptsMax = 12 }
        var requested: [UInt64: (user: String, secret: String)] = [:]
        func check(_ caller: UInt64, _ verdict: Logins.Verdict, _ owners: [String: String]) {
            guard let (user, secret) = requested.removeValue(forKey: caller) else {
                Issue.record("\(caller) did not ask: \(verdict)")
                return
            }
            let owner = owners[user]
            switch verdict {
            case .created, .accepted: #expect(owner == secret, "\(user)")
            case .wrongSecret: #expect(owner != secret, "\(user)")
            case .throttled, .busy: break
            case .notAllowed, .full, .changed, .nameTaken, .emailTaken:
                Issue.record("\(verdict)")
            }
        }
        for caller in 0..<UInt64(500) {
            let user = "u\(random.next() % 6)"
            let secret = "s\(random.next() % 3)"
            let from = "10.0.0.\(random.next() % 5)"
            requested[caller] = (user, secret)
            if let verdict = office.requestLogin(user, secret, from: from, caller: caller) {
                check(caller, verdict, office.owners)
            }
            office.takes = random.next() % 8 != 0
            if random.next() % 3 == 0 { _ = office.hashes(fails: random.next() % 16 == 0) }
            if random.next() % 3 == 0 { _ = office.stores() }
            if random.next() % 8 == 0, let gone = requested.keys.min() {
                office.logins.cancel(caller: gone)
                requested[gone] = nil
            }
            if random.next() % 4 == 0 { office.nowS += random.next() % 100 }
            while let reply = office.logins.nextResult() {
                check(reply.caller, reply.verdict, office.owners)
            }
        }
        for (caller, verdict) in office.collectVerdicts() { check(caller, verdict, office.owners) }
        #expect(requested.isEmpty, "\(requested.count) were never answered")
        #expect(office.logins.waitingCount == 0)
    }
}
