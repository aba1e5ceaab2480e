/// One account, as the store keeps it.
public struct Account: Equatable, Sendable {
    /// The `sub` of every token of this user, for ever.
    public let id: Identifier
    public let name: UserName
    /// Set if the user signed up with an e-mail address.
    public var email: EMailAddress?
    public var password: PasswordHash
    public var state: State
    public let createdAtMs: UInt64

    public enum State: Sendable, BitwiseCopyable, CaseIterable {
        case active
        /// Logins are refused, even with the right secret.
        case inactive
        /// Permanently inactive. The name is never reused, because its records still show it.
        case deleted

        public var text: StaticString {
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
    /// A million accounts take about 200 MB.
    public static let accountsMaxDefault = 1_000_000

    private let accountsMax: Int
    private var accounts: [Account] = []
    private var indexByName: [UserName: UInt32] = [:]
    private var indexByEMail: [EMailAddress: UInt32] = [:]

    public init(accountsMax: Int = accountsMaxDefault) { self.accountsMax = accountsMax }

    public var count: Int { accounts.count }

    /// Whether one more account fits, counting the `pendingCount` accounts that are being created.
    func hasCapacity(beside pendingCount: Int) -> Bool {
        accounts.count + pendingCount < accountsMax
    }

    /// Adds or updates an account from the store. It ignores `accountsMax`, which limits only the
    /// creation of accounts.
    public mutating func addOrUpdate(_ account: Account) {
        let index = indexByName[account.name] ?? UInt32(accounts.count)
        if Int(index) < accounts.count {
            // Another account may have taken the address over, and have arrived first.
            if let former = accounts[Int(index)].email, indexByEMail[former] == index {
                indexByEMail[former] = nil
            }
            accounts[Int(index)] = account
        } else {
            indexByName[account.name] = index
            accounts.append(account)
        }
        if let email = account.email { indexByEMail[email] = index }
    }

    /// Up to `limit` accounts from index `start` on, in the order they were added.
    public func accounts(from start: Int, limit: Int) -> ArraySlice<Account> {
        accounts.dropFirst(max(0, start)).prefix(limit)
    }

    public func account(named name: UserName) -> Account? {
        indexByName[name].map { accounts[Int($0)] }
    }

    public func account(of email: EMailAddress) -> Account? {
        indexByEMail[email].map { accounts[Int($0)] }
    }
}
