import Keyspace
import Safety
public import Storage
import Synchronization
public import Identity
public import Machine
public import Options

/// Settings for logins, fixed at start.
public struct AccountSettings: Sendable {
    /// From `SigningKey`.
    public var jwtKey: [UInt8]
    var jwtExpirationMs: UInt64 = 3_600_000
    /// nil: there is no admin over the network.
    public var adminPassword: [UInt8]?
    /// See `Identifier.forLocalAdmin`.
    public var isLocalMode = false
    public var logins = Logins.Settings()
    /// Proxies that are trusted to report the client's address.
    public var trustedProxies = TrustedProxies([])!
    /// The previous signing secret, `JWT_SECRET_OLD`.
    var formerKey: [UInt8]?
    public var keys: TokenKeys?
    var expectations = ApplicationVerifier.Expectations()
    public var shared = SharedCredentials()

    public init(jwtKey: [UInt8]) { self.jwtKey = jwtKey }

    /// The memory that a login takes while its password is hashed.
    public static func hashBytes(_ configuration: Configuration) -> Int {
        hashCost(configuration).memoryBytes
    }

    private static func hashCost(_ configuration: Configuration) -> PasswordHash.Cost {
        configuration.testCheapHash ? .weakest : .standard
    }

    public init(_ configuration: Configuration, jwtKey: [UInt8]) {
        self.jwtKey = jwtKey
        jwtExpirationMs = UInt64(max(0, configuration.jwtExpirationMs))
        adminPassword = configuration.adminPassword.map { Array($0.exposed.utf8) }
        let blocks = configuration.trustedProxies.map { text in
            let block = AddressBlock(text)
            invariant(block != nil, "the options accepted an invalid network: \(text)")
            return block!
        }
        trustedProxies = TrustedProxies(blocks)!
        logins.cost = Self.hashCost(configuration)
        formerKey = configuration.formerJWTSecret.map { Array($0.exposed.utf8) }
        expectations.issuer = configuration.tokenIssuer.map { Array($0.utf8) }
        expectations.audience = configuration.tokenAudience.map { Array($0.utf8) }
    }
}

/// The outcome of a login.
public enum LoginResult: Equatable {
    /// 200 `{"status":"User created","token":…}`.
    case created(token: [UInt8])
    /// 200 `{"token":…}`.
    case accepted(token: [UInt8])
    /// 200 `{"token":…}`, after a change of the secret.
    case changed(token: [UInt8])
    /// 201, after `POST /signup`.
    case signedUp(Account)
    /// 409: another account has the name, or the address.
    case nameTaken, emailTaken
    /// 200 after `POST /login` or `/token/refresh`.
    case opened(LoginTokens)
    /// 401: a refresh token that was used before, or whose login has ended.
    case notRenewed
    /// 409: the user has as many renewed and ended logins as there may be.
    case tooManyLogins
    case loggedOut
    case user(Account)
    /// A page of users, as JSON.
    case users([UInt8])
    case noSuchUser
    /// 401.
    case wrongSecret
    /// 400: the name is invalid.
    case badName
    /// 400: the secret is not 1 to 1024 bytes long.
    case badSecret
    /// 401: nobody can log in under this name.
    case notAllowed
    /// 503 with `Retry-After`: too many logins are in progress.
    case busy
    /// 429 with `Retry-After`.
    case throttled(retryAfterS: Int)
    /// 507: no capacity for another account.
    case full

    /// The client number to use when no client waits for the reply any more.
    public static let nobody = UInt64.max

    /// For `Retry-After` of `busy`: about how long a full queue of hashes takes.
    public static let busyRetryAfterS = 5
}

/// What `POST /login` answers.
public struct LoginTokens: Equatable {
    public let access: [UInt8]
    public let refresh: [UInt8]
    public let expiresInS: UInt64
    /// The user, as JSON.
    public let user: [UInt8]
}

/// Which route a login came by. It decides what the reply looks like.
public enum LoginRoute: UInt8 {
    /// `POST /auth/{user}`, and AUTH.
    case token
    case signup
    /// `POST /login`
    case session
}

/// Handles logins and creates accounts. A node has one. Shard 0 owns it, and polls it
/// for replies after each wake-up.
///
/// The service executes what `Logins` decides. `nextRecordToStore` returns a new account that must
/// be written to the store. Its user is logged in once `didFinishStoring` confirms that the account
/// is durable. One worker thread makes the password hashes. The first login that needs a hash
/// starts it. A single thread also bounds the memory: one hash at a time takes 32 MiB, which are
/// freed after it.
///
/// It is safe because it frees its job only after the worker has returned it, or has stopped.
@safe public struct AccountService: ~Copyable {
    let settings: AccountSettings
    private let log: Logger
    private let signer: TokenSigner
    private let inbox: CompletionInbox
    public var logins: Logins
    /// Records that wait to be stored, the step to run after each is stored, and replies to send.
    var records: [AccountRecord] = []
    var steps: [UInt64: AccountStep] = [:]
    /// The keys of the logins' records to delete after each record is stored.
    public var obsoleteLogins: [UInt64: [Identifier]] = [:]
    var lastStep: UInt64 = 1 << 62
    var ready: [(caller: UInt64, reply: LoginResult)] = []
    /// The route of each pending login that did not come through `/auth`.
    private var routes: [UInt64: LoginRoute] = [:]
    /// The author of each pending login that has one.
    private var authors: [UInt64: Caller] = [:]
    /// The users whose logins `DatabaseThread.load` has ended only in memory.
    private var unstoredBans: Set<Identifier> = []
    @usableFromInline var failures = FailedLogins()
    private var pool: WorkerPool?
    /// The hash that the worker is making.
    private var job: LoginJob.Pointer?

    /// `waker` wakes the owning shard when a password hash is finished.
    public init(_ settings: AccountSettings, waker: Waker, log: Logger) {
        self.settings = settings
        self.log = log
        invariant(settings.jwtKey.count >= Token.keyBytesMin, "a signing key that is too short")
        signer = TokenSigner(key: settings.jwtKey.bytes)!
        inbox = CompletionInbox(argument: UInt(waker.descriptor)) {
            Waker(descriptor: Int32($0)).wake()
        }
        var admin: SharedSecret?
        if let password = settings.adminPassword, let secret = Identity.Secret(password.bytes) {
            admin = SharedSecret(secret)
        }
        logins = Logins(
            settings.logins, admin: admin, random: Randomness.bytes(Logins.randomBytes).bytes)
    }

    deinit {
        // Waits for the hash in progress, if any. After that nothing uses the job any more.
        pool?.shutdown()
        _ = unsafe inbox.drain()
        if let job = unsafe job { unsafe LoginJob.free(job) }
    }

    /// The memory that password hashes use now. Any thread may ask.
    public static var hashBytes: Int {
        LoginJob.running.load(ordering: .relaxed) * PasswordHash.Cost.standard.memoryBytes
    }

    /// For the metrics.
    var accountCount: Int { logins.accountCount }
    var loginsInFlight: Int { logins.waitingCount }

    /// Whether the thread that hashes has been started.
    var hasWorker: Bool { pool != nil }

    /// Handles one login. If the result is nil, `nextReply` returns the reply later, unless
    /// `cancelRequest` is called first.
    ///
    /// `caller` is the caller's number for the client, who has one login at a time.
    public mutating func login(
        _ request: LoginRequest, caller: UInt64, peers: LoginPeers, nowMs: UInt64,
        monotonicNs: UInt64
    ) -> LoginResult? {
        var known = UserName(request.name)
        if request.name.isEmpty, let email = request.email { known = logins.name(of: email) }
        guard let name = known else { return .badName }
        guard let secret = Identity.Secret(request.secret) else { return .badSecret }
        var changed: SharedSecret?
        if let newSecret = request.newSecret {
            guard let given = Identity.Secret(newSecret) else { return .badSecret }
            changed = SharedSecret(given)
        }
        let route = request.route
        let verdict = logins.beginLogin(
            name, secret, from: request.address, caller: caller, onlyKnown: request.onlyKnown,
            isLocal: request.isLocal, newSecret: changed,
            signup: route == .signup ? request.email.map { Logins.Signup(email: $0) } : nil,
            nowNs: monotonicNs)
        startNextHash(nowMs: nowMs, nowNs: monotonicNs)
        guard let verdict else {
            if route != .token { routes[caller] = route }
            if request.author.isSignedIn { authors[caller] = request.author }
            return nil
        }
        logIfFailed(verdict, of: name, from: request.address, nowMs: monotonicNs / 1_000_000)
        return makeReply(for: verdict, route: route, peers: peers, nowMs: nowMs)
    }

    /// Whether `nextReply` has work. This costs a few loads, so a loop may ask each turn.
    public var hasWork: Bool { logins.hasResults || !ready.isEmpty || !inbox.isEmpty }

    /// The next reply that is ready, or nil. Call this after each wake-up until it returns nil.
    public mutating func nextReply(
        peers: LoginPeers, nowMs: UInt64, monotonicNs: UInt64
    ) -> (caller: UInt64, reply: LoginResult)? {
        if !inbox.isEmpty { collectFinishedHash(nowMs: nowMs, nowNs: monotonicNs) }
        while let reply = ready.popLast() {
            if reply.caller != LoginResult.nobody { return reply }
        }
        while let reply = logins.nextResult() {
            authors[reply.caller] = nil
            logIfFailed(
                reply.verdict, of: reply.name, from: reply.address,
                nowMs: monotonicNs / 1_000_000)
            guard case .changed(let id, let name) = reply.verdict else {
                let route = routes.removeValue(forKey: reply.caller) ?? .token
                return (
                    reply.caller,
                    self.makeReply(for: reply.verdict, route: route, peers: peers, nowMs: nowMs)
                )
            }
            // Tokens that were obtained with the old secret must stop working too.
            revokeAllLogins(of: id, nowMs: nowMs, then: .loggedOut, caller: reply.caller)
            let token = issueTokenOfNewLogin(for: id, name: name, peers: peers, nowMs: nowMs)
            steps[lastStep] = .reply(.changed(token: token), caller: reply.caller)
        }
        return nil
    }

    /// The next new account to store, unless the store already has that name. Call this after each
    /// `login` and each wake-up until it returns nil.
    public mutating func nextRecordToStore() -> AccountRecord? {
        if let record = records.popLast() { return record }
        guard let (attempt, account) = logins.takeNextAccountToStore() else { return nil }
        var name: [UInt8] = []
        account.name.append(to: &name)
        return AccountRecord(
            serial: attempt, table: ReservedTable.accounts, key: name, value: account.encoded,
            onlyNew: logins.account(named: account.name) == nil)
    }

    /// Reports whether the store has written an account from `nextRecordToStore` or refused it.
    /// `nextReply` then returns the replies that depend on it. Returns the account if it is new or
    /// has a new secret.
    @discardableResult
    public mutating func didFinishStoring(
        _ serial: UInt64, isStored: Bool, nowMs: UInt64, monotonicNs: UInt64
    ) -> Account? {
        if runStepAfterStore(serial, isStored: isStored, nowMs: nowMs) { return nil }
        let account = logins.didStore(attempt: serial, isStored: isStored, nowNs: monotonicNs)
        if let account { settings.shared.revocations.updatePassword(of: account) }
        startNextHash(nowMs: nowMs, nowNs: monotonicNs)
        return account
    }

    /// Adds the accounts that the node has read at its start.
    public mutating func addLoadedAccounts(_ accounts: [Account], areFromDatabase: Bool) {
        for account in accounts {
            addStoredAccount(account)
            if areFromDatabase, account.state != .active { unstoredBans.insert(account.id) }
        }
    }

    /// Adds an account that is in the store already. `nextRecordToStore` may have a record afterwards.
    public mutating func addStoredAccount(_ account: Account) {
        logins.addStoredAccount(account)
        settings.shared.apply(account)
        // Until now, each start would have ended these logins again.
        if account.state == .active, unstoredBans.remove(account.id) != nil {
            storeLastEndOfLogins(of: account.id)
        }
    }

    /// The clients who wait for a password hash, and whose token has been revoked meanwhile.
    public func callersWithRevokedAuthors(in store: inout Store) -> [UInt64] {
        var callers: [UInt64] = []
        for (caller, author) in authors where store.isRevoked(author) {
            if logins.canPrevent(caller: caller) { callers.append(caller) }
        }
        return callers
    }

    /// Cancels the request of a client that has disconnected. Its number may be reused at once.
    public mutating func cancelRequest(caller: UInt64) {
        logins.cancel(caller: caller)
        routes[caller] = nil
        authors[caller] = nil
        ready.removeAll { $0.caller == caller }
        for (serial, step) in steps {
            // Work that has begun is finished, but its reply is dropped.
            switch step {
            case .adopt(let account, caller):
                steps[serial] = .adopt(account, caller: LoginResult.nobody)
            case .reply(let reply, caller):
                steps[serial] = .reply(reply, caller: LoginResult.nobody)
            case .adopt, .reply: break
            }
        }
    }

    // MARK: The log

    /// When `logFailureSummaryIfNeeded` has something to log, in milliseconds of the monotonic
    /// clock.
    @inlinable public var summaryDueMs: UInt64? { failures.dueMs }

    /// Logs how many failed logins had no line of their own, when that is due.
    @inlinable
    public mutating func logFailureSummaryIfNeeded(nowMs: UInt64) {
        if summaryDueMs != nil { logFailureSummary(nowMs: nowMs) }
    }

    @usableFromInline mutating func logFailureSummary(nowMs: UInt64) {
        if let count = failures.takeUnloggedCount(nowMs: nowMs) {
            log.info("more logins failed", ("count", "\(count)"))
        }
    }

    private mutating func logIfFailed(
        _ verdict: Logins.Verdict, of name: UserName, from address: IPAddress, nowMs: UInt64
    ) {
        guard let failure = verdict.failure else { return }
        logFailureSummaryIfNeeded(nowMs: nowMs)
        guard failures.shouldLogFailure(nowMs: nowMs) else { return }
        log.info(
            "login failed", ("user", name.text), ("addr", address.text), ("why", failure))
    }

    // MARK: Replies

    private func makeReply(
        for verdict: Logins.Verdict, route: LoginRoute, peers: LoginPeers, nowMs: UInt64
    ) -> LoginResult {
        switch verdict {
        case .created(_, let name) where route == .signup:
            logins.account(named: name).map { .signedUp($0) } ?? .busy
        case .accepted(let id, let name) where route == .session:
            .opened(
                issueTokenPair(
                    for: id, name: name, login: makeLoginID(for: id, peers: peers, nowMs: nowMs),
                    nowMs: nowMs))
        case .created(let id, let name):
            .created(token: issueTokenOfNewLogin(for: id, name: name, peers: peers, nowMs: nowMs))
        case .accepted(let id, let name):
            .accepted(token: issueTokenOfNewLogin(for: id, name: name, peers: peers, nowMs: nowMs))
        case .changed(let id, let name):
            .changed(token: issueTokenOfNewLogin(for: id, name: name, peers: peers, nowMs: nowMs))
        case .nameTaken: .nameTaken
        case .emailTaken: .emailTaken
        case .wrongSecret: .wrongSecret
        case .notAllowed: .notAllowed
        case .busy: .busy
        case .throttled(let seconds): .throttled(retryAfterS: Int(clamping: seconds))
        case .full: .full
        }
    }

    var tokenLifetimeS: UInt64 {
        min(max(1, settings.jwtExpirationMs / 1000), Token.lifetimeMaxS)
    }

    /// How long a login stays renewable after its last renewal.
    static let refreshLifetimeS: UInt64 = 30 * 86_400

    private func makeLoginID(for user: Identifier, peers: LoginPeers, nowMs: UInt64) -> Identifier {
        let random = Randomness.identifier()
        let earliestStartS = peers.earliestStartS(nowS: nowMs / 1000)
        return settings.shared.revocations.withEndedLogins {
            $0.makeLoginID(of: user, random: random, earliestStartS: earliestStartS)
        }
    }

    func issueTokenOfNewLogin(
        for id: Identifier, name: UserName, token: Identifier = Randomness.identifier(),
        peers: LoginPeers, nowMs: UInt64
    ) -> [UInt8] {
        let login = makeLoginID(for: id, peers: peers, nowMs: nowMs)
        return issueToken(for: id, name: name, login: login, token: token, nowMs: nowMs)
    }

    private func issueToken(
        for id: Identifier, name: UserName, login: Identifier,
        use: TokenUse = .access, token: Identifier = Randomness.identifier(), nowMs: UInt64
    ) -> [UInt8] {
        let nowS = nowMs / 1000
        let lifetimeS = use == .access ? tokenLifetimeS : Self.refreshLifetimeS
        // A node of 2.0.0 refuses a token whose `iat` is not after the end of all logins.
        let firstS = settings.shared.revocations.loggedOutS(of: id) + 1
        let issuedAtS = min(max(nowS, firstS), nowS + 1)
        return signer.sign(
            Claims(
                subject: id, name: name, expiresAtS: nowS + lifetimeS, issuedAtS: issuedAtS,
                token: token, login: login, use: use))
    }

    /// Makes an access token, and a refresh token whose `jti` is `next`.
    func issueTokenPair(
        for id: Identifier, name: UserName, login: Identifier,
        next: Identifier = Randomness.identifier(), nowMs: UInt64
    ) -> LoginTokens {
        LoginTokens(
            access: issueToken(for: id, name: name, login: login, nowMs: nowMs),
            refresh: issueToken(
                for: id, name: name, login: login, use: .refresh, token: next, nowMs: nowMs),
            expiresInS: tokenLifetimeS,
            user: logins.account(named: name)?.jsonForUser ?? Account.adminJSON)
    }

    // MARK: The worker

    /// Gives the next hash to the worker, if there is one.
    private mutating func startNextHash(nowMs: UInt64, nowNs: UInt64) {
        while let hashing = logins.takeNextHashJob() {
            if pool == nil {
                // Without a thread nobody can log in. The next login tries again.
                pool = try? WorkerPool.start(name: "scrypt", threads: 1, queuedJobsMax: 1)
            }
            let pointer = unsafe LoginJob.make(inbox: inbox, hashing)
            if let pool, unsafe pool.submit(LoginJob.asJob(pointer)) {
                unsafe job = pointer
            } else {
                unsafe finishHashJob(pointer, nowMs: nowMs, nowNs: nowNs)
            }
        }
    }

    /// Takes the hash that the worker has finished, and starts the next.
    private mutating func collectFinishedHash(nowMs: UInt64, nowNs: UInt64) {
        guard let returned = unsafe inbox.drain() else { return }
        unsafe job = nil
        unsafe finishHashJob(LoginJob.pointer(from: returned), nowMs: nowMs, nowNs: nowNs)
        startNextHash(nowMs: nowMs, nowNs: nowNs)
    }

    private mutating func finishHashJob(_ pointer: LoginJob.Pointer, nowMs: UInt64, nowNs: UInt64) {
        let hashing = unsafe pointer.pointee.hashing
        let outcome = unsafe pointer.pointee.outcome
        unsafe LoginJob.free(pointer)
        switch hashing.work {
        case .compare:
            var matches: Bool?
            if case .compared(let isSame) = outcome { matches = isSame }
            logins.didComparePassword(attempt: hashing.attempt, matches: matches, nowNs: nowNs)
        case .derive:
            var password: PasswordHash?
            if case .derived(let derived) = outcome { password = derived }
            logins.didHashNewPassword(
                attempt: hashing.attempt, password: password, id: Randomness.identifier(),
                nowMs: nowMs, nowNs: nowNs)
        }
    }
}
