import Identity
import Keyspace
import Testing

@testable import Storage

struct RevocationHistoryTests {
    private let history = RevocationHistory()
    private let ada = Identifier(high: 1, low: 1)
    private let bob = Identifier(high: 2, low: 2)

    /// A caller whose credential is checked now.
    private func checked(login: UInt64, _ rights: Caller.Rights = []) -> Caller {
        Caller(
            Principal(rawValue: 100), rights, login: LoginTag(id: login), checkedAt: history.count)
    }

    private func logout(_ login: UInt64, of user: Identifier) -> RevocationHistory.Event {
        RevocationHistory.Event(of: user, .login(LoginTag(id: login)))
    }

    private func revocation(of user: Identifier, untilS: UInt64 = 100, byBackend: Bool = false)
        -> RevocationHistory.Event
    {
        var revocation = Revocation(user: user, session: user, issuedUpToS: 1, untilS: untilS)
        revocation.sparesPrivileged = byBackend
        return RevocationHistory.Event(.application(revocation))!
    }

    @Test func `a logout covers its own login, and no other login or user`() {
        let (phone, laptop, password) = (checked(login: 10), checked(login: 20), checked(login: 0))
        history.record(logout(10, of: ada))
        #expect(history.covers(phone, of: ada))
        #expect(!history.covers(laptop, of: ada) && !history.covers(password, of: ada))
        #expect(!history.covers(phone, of: bob))
    }

    @Test func `the end of all logins covers those that were checked before it`() {
        let (token, password) = (checked(login: 10), checked(login: 0))
        history.record(.init(of: ada, .allLogins))
        #expect(history.covers(token, of: ada) && history.covers(password, of: ada))
        #expect(!history.covers(checked(login: 10), of: ada))
        #expect(!history.covers(token.irrevocable, of: ada))
    }

    @Test func `a backend's revocation spares backends and admins`() {
        let (page, backend) = (checked(login: 10), checked(login: 10, .backend))
        history.record(revocation(of: ada, byBackend: true))
        #expect(history.covers(page, of: ada) && !history.covers(backend, of: ada))
        history.record(revocation(of: ada))
        #expect(history.covers(backend, of: ada))
    }

    @Test func `a withdrawn key covers the application's tokens only`() {
        let (signed, own) = (checked(login: 10, .opensTopics), checked(login: 20))
        history.recordWithdrawnKey()
        #expect(history.covers(signed, of: ada) && !history.covers(own, of: ada))
    }

    @Test func `a flood of logouts takes bounded memory, hides none, and ends nobody else's`() {
        let (first, other) = (checked(login: 10), checked(login: 20))
        history.record(logout(10, of: ada))
        for login in 100..<10_000 as Range<UInt64> { history.record(logout(2 * login, of: ada)) }
        #expect(history.covers(first, of: ada) && !history.covers(other, of: bob))
        #expect(history.bytes < 20_000)
    }

    @Test func `the revocations of many users end no old session of another`() {
        let old = checked(login: 10)
        for user in 10..<100_000 as Range<UInt64> {
            history.record(
                revocation(of: Identifier(high: 9, low: user), untilS: user + 5), nowS: user)
        }
        #expect(!history.covers(old, of: ada))
        #expect(history.covers(old, of: Identifier(high: 9, low: 99_999)))
        // Those that have run out are dropped.
        #expect(history.bytes < 1 << 20)
    }

    @Test
    func `the cluster's agreement ends what was forwarded since this node had the revocation`() {
        history.record(logout(10, of: ada))
        let here = checked(login: 10)
        let (same, other) = (here.forwarded(login: 10), here.forwarded(login: 20))
        let unnamed = here.with(login: .unknown, checkedAt: here.checkedAt)
        history.recordAgreement(on: logout(10, of: ada), at: Stamp(rawValue: 20))
        #expect(history.covers(same, of: ada) && history.covers(unnamed, of: ada))
        #expect(!history.covers(other, of: ada) && !history.covers(here, of: ada))
    }

    @Test func `a node is behind for a user only if the user was revoked after its position`() {
        history.recordAgreement(on: logout(10, of: ada), at: Stamp(rawValue: 20))
        history.recordAgreement(on: logout(20, of: ada), at: Stamp(rawValue: 15))
        #expect(history.mayHaveAgreedRevocation(of: ada, after: Stamp(rawValue: 19)))
        #expect(!history.mayHaveAgreedRevocation(of: ada, after: Stamp(rawValue: 20)))
        #expect(!history.mayHaveAgreedRevocation(of: bob, after: Stamp(rawValue: 0)))
    }

    @Test func `a node is behind for every user if the history begins after its position`() {
        history.recordUnknownAgreements(upTo: Stamp(rawValue: 20))
        #expect(history.mayHaveAgreedRevocation(of: bob, after: Stamp(rawValue: 19)))
        #expect(!history.mayHaveAgreedRevocation(of: bob, after: Stamp(rawValue: 20)))
    }
}
