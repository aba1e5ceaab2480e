import Testing

@testable import Identity

private let hash = PasswordHash(
    encoded: Array(
        ("$scrypt$ln=15,r=8,p=1$AAAAAAAAAAAAAAAAAAAAAA$" + String(repeating: "A", count: 43)).utf8
    ).span.bytes)!

private func account(_ text: String, id: UInt64, state: Account.State = .active) -> Account {
    Account(
        id: identifier(id), name: name(text), password: hash, state: state, createdAtMs: 1000)
}

@Suite("Users") struct UsersTests {
    @Test func `an account is found by its name, and as it was last`() {
        var users = Users()
        users.addOrUpdate(account("bob", id: 5))
        users.addOrUpdate(account("bobby", id: 7))
        users.addOrUpdate(account("bob", id: 5, state: .inactive))
        #expect(users.account(named: name("bob")) == account("bob", id: 5, state: .inactive))
        #expect(users.account(named: name("Bob")) == nil)
        #expect(users.count == 2)
    }

    @Test(arguments: [
        "a", "Alice", "0", "user_1", "a.b-c_d", String(repeating: "x", count: 64),
    ])
    func `takes a name`(_ text: String) {
        #expect(UserName(text)?.text == text)
    }

    @Test(arguments: [
        "", ".", "..", ".hidden", "_x", "-x", "a b", "a/b", "a@b", "é", "a\0", "a\n", "a:b",
        String(repeating: "x", count: 65),
    ])
    func `refuses a name`(_ text: String) {
        #expect(UserName(text) == nil)
    }

    @Test func `names differ by case, by length and by their last letter`() {
        let names = ["alice", "Alice", "alic", "alicf", "alice0"].map(name)
        #expect(Set(names).count == names.count)
    }
}

@Suite("An account in the store") struct AccountRecordTests {
    private let alice = Account(
        id: Identifier(high: 3, low: 9), name: UserName("alice")!,
        password: PasswordHash(
            encoded: Array(
                "$scrypt$ln=15,r=8,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
                    .utf8
            ).span.bytes)!, createdAtMs: 1_795_236_826_592)

    @Test func `it is read as it was written`() {
        var account = alice
        #expect(Account(encoded: account.encoded.span.bytes) == account)
        account.state = .inactive
        #expect(Account(encoded: account.encoded.span.bytes) == account)
    }

    @Test func `one that is cut short, or says more than is known, is none`() {
        let text = alice.encoded
        for count in 0..<text.count {
            #expect(Account(encoded: Array(text[..<count]).span.bytes) == nil)
        }
        let more = Array(text.dropLast()) + Array(#","locked":"yes"}"#.utf8)
        #expect(Account(encoded: more.span.bytes) == nil)
    }
}
