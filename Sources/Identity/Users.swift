/// One account, as the store keeps it.
public struct Account: Equatable, Sendable {
    /// The `sub` of every token of this user, for ever.
    public let id: Identifier
    public let name: UserName
    /// Of those who signed up with one.
    public var email: EMailAddress?
    public var password: PasswordHash
    public var state: State
    public let createdAtMs: UInt64

    public enum State: Sendable, BitwiseCopyable, CaseIterable {
        case active
        /// Refused with the right secret, too.
        case inactive
        /// The same for ever: nobody else gets the name, because its records still show it.
        case deleted

        public var word: StaticString {
            switch self {
            case .active: "active"
            case .inactive: "inactive"
            case .deleted: "deleted"
            }
        }
    }

    public init(
        id: Identifier, name: UserName, email: EMailAddress? = nil, password: PasswordHash,
        state: State = .active, createdAtMs: UInt64
    ) {
        self.id = id
        self.name = name
        self.email = email
        self.password = password
        self.state = state
        self.createdAtMs = createdAtMs
    }
}

/// The accounts of a node, by name and by e-mail address.
public struct Users: ~Copyable {
    /// A million accounts are about 200 MB.
    public static let accountsMaxDefault = 1_000_000

    private let accountsMax: Int
    private var accounts: [Account] = []
    private var indexByName: [UserName: UInt32] = [:]
    private var indexByEMail: [EMailAddress: UInt32] = [:]

    public init(accountsMax: Int = accountsMaxDefault) { self.accountsMax = accountsMax }

    public var count: Int { accounts.count }

    /// Whether there is room for one more account beside those that are being made.
    func hasRoom(beside underWay: Int) -> Bool { accounts.count + underWay < accountsMax }

    /// Takes an account from the store: at start, just made, or changed. It is taken even past the
    /// bound, which holds for new names only.
    public mutating func adopt(_ account: Account) {
        let index = indexByName[account.name] ?? UInt32(accounts.count)
        if Int(index) < accounts.count {
            if let former = accounts[Int(index)].email { indexByEMail[former] = nil }
            accounts[Int(index)] = account
        } else {
            indexByName[account.name] = index
            accounts.append(account)
        }
        if let email = account.email { indexByEMail[email] = index }
    }

    /// Up to `limit` accounts in the order in which they became known, from a place on.
    public func page(from place: Int, limit: Int) -> ArraySlice<Account> {
        accounts.dropFirst(max(0, place)).prefix(limit)
    }

    public func account(named name: UserName) -> Account? {
        indexByName[name].map { accounts[Int($0)] }
    }

    public func account(of email: EMailAddress) -> Account? {
        indexByEMail[email].map { accounts[Int($0)] }
    }
}
