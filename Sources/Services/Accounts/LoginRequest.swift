public import Identity
public import Keyspace

/// What a client sent to log in, to sign up or to change its secret. It borrows the name and the
/// secrets, so it leaves no copy of them.
public struct LoginRequest: ~Escapable {
    /// If it is empty, the e-mail address identifies the account.
    public let name: RawSpan
    public let secret: RawSpan
    /// The secret that replaces the current one.
    public let newSecret: RawSpan?
    public let address: IPAddress
    /// Whether an unknown name is refused. Otherwise the login creates the account.
    public let onlyKnown: Bool
    /// Whether the client is on this machine, and so may create any number of accounts.
    public let isLocal: Bool
    public let email: EMailAddress?
    public let route: LoginRoute
    /// Whose token came with it: the user who changes their secret, or the admin who adds an account.
    public var author = Caller.nobody

    @_lifetime(copy name, copy secret, copy newSecret)
    public init(
        name: RawSpan, secret: RawSpan, newSecret: RawSpan? = nil, from address: IPAddress,
        onlyKnown: Bool, isLocal: Bool = false, email: EMailAddress? = nil,
        route: LoginRoute = .token
    ) {
        self.name = name
        self.secret = secret
        self.newSecret = newSecret
        self.address = address
        self.onlyKnown = onlyKnown
        self.isLocal = isLocal
        self.email = email
        self.route = route
    }
}
