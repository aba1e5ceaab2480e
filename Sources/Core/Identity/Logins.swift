import Safety

/// Decides the outcome of logins, for `POST /auth/{user}` and `AUTH`.
///
/// A state machine without clock, randomness or threads. `beginLogin` returns the verdict at once
/// if no password hash is needed: the client is throttled, or the secret was confirmed recently.
/// Otherwise the login becomes an *attempt*. Logins with the same name, secret and address share a
/// pending attempt. So a pool that connects all at once costs one hash and at most one failure.
///
/// One hash runs at a time. The throttle is checked when an attempt's turn comes, after all earlier
/// failures are charged. So it counts exactly, and never counts attempts that may yet succeed. A
/// throttled attempt is refused before its secret is compared.
///
/// Addresses take turns: an address that needs a hundred hashes delays others by at most one. Every
/// second hash goes to known users, first to those who logged in from the same address before. When
/// the queue is full, a new attempt may displace one that has a lower priority or comes from an
/// address with more attempts (`reserveSlot`). The first login under a new name creates the
/// account. Other logins under that name wait, and are then checked against it.
///
/// Changing a secret starts as a login with the current one. Once the first hash confirms it, the
/// attempt hashes its `newSecret` and stores the account.
public struct Logins: ~Copyable {
    public struct Settings: Sendable {
        public var throttle = LoginThrottle.Policy.standard
        public var accountsMax = Users.accountsMaxDefault
        /// The most pending attempts. Each holds a secret. The last waits about ten seconds.
        public var attemptsMax = 128
        /// The most pending attempts from one address.
        public var attemptsOfAddressMax = 64
        /// The most clients that may wait for verdicts.
        public var callersMax = 16_384
        /// The most confirmed secrets that are cached.
        public var verifiedMax = 4096
        /// The cost of a new account's hash, and of the dummy hash for an unknown name.
        public var cost = PasswordHash.Cost.standard

        public init() {}
    }

    public enum Verdict: Equatable, Sendable {
        case created(Identifier, UserName)
        case accepted(Identifier, UserName)
        /// The account has the new secret from now on.
        case changed(Identifier, UserName)
        /// A sign-up failed, because another account has the name or the e-mail address.
        case nameTaken
        case emailTaken
        case wrongSecret
        /// Nobody can log in under this name, or the user is locked out.
        case notAllowed
        /// Too many logins are pending, or the account could not be stored.
        case busy
        /// Too many secrets were wrong, or too many accounts were created.
        case throttled(retryAfterS: UInt64)
        /// The limit on the number of accounts is reached.
        case full
    }

    /// The verdict for one waiting client.
    public struct LoginResult: Equatable, Sendable {
        public let caller: UInt64
        public let verdict: Verdict
        public let name: UserName
        public let address: IPAddress
    }

    /// A password hash for a worker to compute. Report the result with the attempt's number.
    public struct HashJob: Sendable {
        public enum Work: Sendable {
            /// Report the result with `didComparePassword`.
            case compare(with: PasswordHash)
            /// Report the result with `didHashNewPassword`.
            case derive(PasswordHash.Cost)
        }

        public let attempt: UInt64
        public let secret: SharedSecret
        public let work: Work
    }

    /// The priority of an attempt, highest first.
    private enum Rank: Int, Comparable {
        /// The user has logged in from this address before.
        case knownAddress
        case knownUser
        case newName

        static func < (left: Rank, right: Rank) -> Bool { left.rawValue < right.rawValue }
    }

    /// A sign-up. The account must not exist yet.
    public struct Signup: Equatable, Sendable {
        public let email: EMailAddress

        public init(email: EMailAddress) { self.email = email }
    }

    private struct Attempt {
        enum Stage {
            case waiting
            /// nil: the account does not exist, and a dummy comparison takes the same time.
            case comparing(Account?)
            case deriving
            case storing(Account)
        }

        let number: UInt64
        let name: UserName
        let address: IPAddress
        let onlyKnown: Bool
        /// The client is on this machine, so it may create any number of accounts.
        let isLocal: Bool
        let rank: Rank
        let secret: SharedSecret
        let digest: Digest
        /// The account's new secret, if this attempt changes it.
        let newSecret: SharedSecret?
        /// nil: the first login under a name creates the account, and later ones must match it.
        let signup: Signup?
        /// When the secret is being changed: the account, once its current secret is confirmed.
        var confirmed: Account?
        /// The attempt with the lowest turn runs first.
        var turn: UInt64 = 0
        var stage = Stage.waiting
        var callers: Set<UInt64> = []

        var isWaiting: Bool { if case .waiting = stage { true } else { false } }

        /// Whether this attempt is creating its account.
        var creates: Bool {
            switch stage {
            case .deriving, .storing: newSecret == nil
            case .waiting, .comparing: false
            }
        }

        func isSame(as other: Attempt) -> Bool {
            newSecret == nil && other.newSecret == nil && signup == nil && other.signup == nil
                && name == other.name && digest == other.digest && onlyKnown == other.onlyKnown
                && address.customerBlock == other.address.customerBlock
        }
    }

    private enum Decision {
        case verdict(Verdict)
        case hash(HashJob.Work, Attempt.Stage)
        /// Another attempt is creating the account, or storing its new secret.
        case wait
    }

    private let settings: Settings
    /// Secrets are compared as their HMACs under this key, in constant time whatever their lengths.
    private let key: HMACKey
    /// The digest of the admin's secret. It needs no scrypt, because it is never stored and the
    /// throttle limits guesses.
    private let admin: Digest?
    /// The dummy hash that logins under unknown names are compared with.
    private let dummyHash: PasswordHash
    private var users: Users
    private var throttle: LoginThrottle
    private var verified: VerifiedSecrets
    /// The pending attempts, in order of arrival.
    private var attempts: [Attempt] = []
    private var attemptOfCaller: [UInt64: UInt64] = [:]
    private var attemptCount: UInt64 = 0
    /// The turn of the attempt that was hashed last.
    private var turn: UInt64 = 0
    private var isHashing = false
    /// Whether the next hash is chosen by rank first, rather than by turn. The two orders
    /// alternate, so that no attempt starves.
    private var ranksFirst = true
    private var toHash: HashJob?
    private var toStore: [(attempt: UInt64, account: Account)] = []
    /// Accounts whose state the admin has changed, while that change is not yet stored.
    private var changing: Set<UserName> = []
    private var results: [LoginResult] = []

    /// 128 random bytes: three keys, and a hash that nothing matches.
    public static let randomBytes = 128

    /// Without `admin` nobody can log in as `admin`.
    public init(_ settings: Settings = Settings(), admin: SharedSecret?, random: RawSpan) {
        invariant(random.byteCount == Self.randomBytes, "logins want their random bytes")
        self.settings = settings
        func byteRange(ofPart index: Int) -> Range<Int> { index * 32..<(index + 1) * 32 }
        key = HMACKey(random.extracting(byteRange(ofPart: 0)))
        if let admin { self.admin = key.mac(of: admin.secret) } else { self.admin = nil }
        verified = VerifiedSecrets(
            capacity: settings.verifiedMax, random: random.extracting(byteRange(ofPart: 1)))
        dummyHash = PasswordHash(
            unmatchable: random.extracting(byteRange(ofPart: 2)), cost: settings.cost)
        users = Users(accountsMax: settings.accountsMax)
        let seed = random.extracting(byteRange(ofPart: 3))
        throttle = LoginThrottle(
            settings.throttle,
            seed: SipKey(
                low: seed.integer(at: 0, as: UInt64.self),
                high: seed.integer(at: 8, as: UInt64.self)))
    }

    public var accountCount: Int { users.count }
    /// The number of clients that wait for a verdict.
    public var waitingCount: Int { attemptOfCaller.count }

    /// Loads an account from the store, at start or after a change elsewhere.
    public mutating func addStoredAccount(_ account: Account) {
        // A verdict on the former secret must not become a login with the new one.
        if users.account(named: account.name)?.password != account.password {
            for (index, old) in results.enumerated()
            where old.verdict == .accepted(account.id, account.name) {
                results[index] = LoginResult(
                    caller: old.caller, verdict: .busy, name: old.name, address: old.address)
            }
        }
        users.addOrUpdate(account)
    }

    /// Up to `limit` accounts from index `start` on, for the admin.
    public func accounts(from start: Int, limit: Int) -> ArraySlice<Account> {
        users.accounts(from: start, limit: limit)
    }

    public func account(named name: UserName) -> Account? { users.account(named: name) }

    /// The name of the account with this e-mail address. If there is none, a name that no account
    /// has.
    public func name(of email: EMailAddress) -> UserName {
        users.account(of: email)?.name ?? UserName(standingFor: email)
    }

    /// Begins a state change by the admin, and returns the account to store. The change applies
    /// once it is stored and `addStoredAccount` is called. Call `endChange` after that, or if the
    /// store refuses. nil: another change is in progress, so the admin must retry. A deleted
    /// account stays deleted, and its secret is erased.
    public mutating func beginChange(of account: Account, to state: Account.State) -> Account? {
        guard !changing.contains(account.name), !isStoring(account.name) else { return nil }
        var changed = account
        guard account.state != .deleted else { return account }
        changed.state = state
        if state == .deleted {
            changed.password = dummyHash
            changed.email = nil
        }
        changing.insert(account.name)
        return changed
    }

    /// Reports that the store has saved or refused the admin's change to this account.
    public mutating func endChange(of name: UserName) { changing.remove(name) }

    // MARK: Starting a login

    /// Starts a login. If it returns nil, `nextResult` delivers the verdict later, unless `cancel`
    /// is called first.
    /// - `caller` is the caller's number for the client, which has one login at a time.
    /// - `onlyKnown` refuses a new name with the same verdict and delay as a wrong secret.
    /// - `isLocal`: the client is on this machine and is not a proxy. It may create any number of
    ///   accounts.
    /// - `newSecret` replaces the account's secret, if `secret` is right.
    /// - `signup` asks for a new account, never an existing one.
    public mutating func beginLogin(
        _ name: UserName, _ secret: consuming Secret, from address: IPAddress, caller: UInt64,
        onlyKnown: Bool = false, isLocal: Bool = false, newSecret: SharedSecret? = nil,
        signup: Signup? = nil, nowNs: UInt64
    ) -> Verdict? {
        invariant(attemptOfCaller[caller] == nil, "an asker logs in twice at once")
        let digest = key.mac(of: secret)
        attemptCount += 1
        var attempt = Attempt(
            number: attemptCount, name: name, address: address,
            onlyKnown: onlyKnown || newSecret != nil,
            isLocal: isLocal, rank: priority(of: name, from: address, nowNs: nowNs),
            secret: SharedSecret(secret), digest: digest, newSecret: newSecret, signup: signup)
        if case .verdict(let verdict) = decideNextStep(for: &attempt, nowNs: nowNs) {
            return verdict
        }
        guard hasCapacityForCaller(from: address) else { return .busy }
        if let index = attempts.firstIndex(where: { $0.isSame(as: attempt) }) {
            attempts[index].callers.insert(caller)
            attemptOfCaller[caller] = attempts[index].number
            return nil
        }
        let neighbours = attempts.filter { $0.address.customerBlock == address.customerBlock }
        guard reserveSlot(for: attempt, beside: neighbours.count) else { return .busy }
        attempt.turn = max(turn, (neighbours.map(\.turn).max() ?? 0) + 1)
        attempt.callers = [caller]
        attemptOfCaller[caller] = attempt.number
        attempts.append(attempt)
        if !isHashing { advanceAttempts(nowNs: nowNs) }
        return nil
    }

    /// An address may have only as many waiting clients as there are free places. Equal logins share
    /// one attempt, so the limit on attempts does not keep one address from taking all places.
    private func hasCapacityForCaller(from address: IPAddress) -> Bool {
        var ownCount = 0
        for attempt in attempts where attempt.address.customerBlock == address.customerBlock {
            ownCount += attempt.callers.count
        }
        return ownCount < settings.callersMax - attemptOfCaller.count
    }

    private func priority(of name: UserName, from address: IPAddress, nowNs: UInt64) -> Rank {
        guard users.account(named: name) != nil else { return .newName }
        return throttle.hasLoggedIn(name, from: address, nowNs: nowNs) ? .knownAddress : .knownUser
    }

    /// Frees a slot for an attempt whose address already has `own` attempts. If the queue is full,
    /// it displaces an attempt of lower priority. Failing that, an address with fewer attempts
    /// displaces the newest attempt of the address that has the most.
    private mutating func reserveSlot(for attempt: Attempt, beside own: Int) -> Bool {
        let isOwnFull = own >= settings.attemptsOfAddressMax
        guard isOwnFull || attempts.count >= settings.attemptsMax else { return true }
        var counts: [IPAddress: Int] = [:]
        for other in attempts { counts[other.address.customerBlock, default: 0] += 1 }
        func count(_ other: Attempt) -> Int { counts[other.address.customerBlock] ?? 0 }
        let waiting = attempts.filter {
            $0.isWaiting
                && (!isOwnFull || $0.address.customerBlock == attempt.address.customerBlock)
        }
        let lowest = waiting.max {
            ($0.rank, count($0), $0.number) < ($1.rank, count($1), $1.number)
        }
        let greediest = waiting.max {
            (count($0), $0.rank, $0.number) < (count($1), $1.rank, $1.number)
        }
        guard let lowest, let greediest else { return false }
        let displaced: Attempt
        if lowest.rank > attempt.rank {
            displaced = lowest
        } else if count(greediest) > own + 1 {
            displaced = greediest
        } else {
            return false
        }
        guard let index = index(of: displaced.number) else { return false }
        finishAttempt(at: index, with: .busy)
        return true
    }

    /// Cancels a client's login. No result follows, and its number may be reused at once.
    public mutating func cancel(caller: UInt64) {
        guard let number = attemptOfCaller.removeValue(forKey: caller) else {
            results.removeAll { $0.caller == caller }
            return
        }
        guard let index = index(of: number) else { return }
        attempts[index].callers.remove(caller)
        // A running hash continues, because the next login may use its result.
        if case .waiting = attempts[index].stage, attempts[index].callers.isEmpty {
            attempts.remove(at: index)
        }
    }

    /// Whether `cancel` would still keep a client's login from having an effect.
    public func canPrevent(caller: UInt64) -> Bool {
        guard let number = attemptOfCaller[caller], let index = index(of: number) else {
            return false
        }
        if case .storing = attempts[index].stage { return false }
        return true
    }

    // MARK: Work for the caller

    /// The next password hash to compute. Only one runs at a time.
    public mutating func takeNextHashJob() -> HashJob? { toHash.take() }

    /// The next account to store; call `didStore` afterwards. A new account must not overwrite an
    /// existing one of the same name.
    public mutating func takeNextAccountToStore() -> (attempt: UInt64, account: Account)? {
        toStore.popLast()
    }

    public var hasResults: Bool { !results.isEmpty }

    /// The next verdict for a waiting client.
    public mutating func nextResult() -> LoginResult? { results.popLast() }

    // MARK: Results from the caller

    /// Reports the result of a comparison. `matches` is nil if hashing failed.
    public mutating func didComparePassword(attempt number: UInt64, matches: Bool?, nowNs: UInt64) {
        finishHash(attempt: number, nowNs: nowNs) { logins, attempt in
            guard case .comparing(let account) = attempt.stage, let matches else { return .busy }
            // The account changed during the hash: it has a new secret, or was locked.
            guard logins.users.account(named: attempt.name) == account else { return nil }
            guard matches, let account else {
                logins.throttle.recordFailure(attempt.name, from: attempt.address, nowNs: nowNs)
                return .wrongSecret
            }
            logins.verified.remember(attempt.digest, of: account, nowNs: nowNs)
            let verdict = logins.recordSuccess(of: attempt, for: account, nowNs: nowNs)
            guard attempt.newSecret != nil, account.state == .active else { return verdict }
            attempt.confirmed = account
            return nil
        }
    }

    /// Reports the hash of a new account's secret; nil if hashing failed. `id` is random and
    /// becomes the user's permanent identifier.
    public mutating func didHashNewPassword(
        attempt number: UInt64, password: PasswordHash?, id: Identifier, nowMs: UInt64,
        nowNs: UInt64
    ) {
        finishHash(attempt: number, nowNs: nowNs) { logins, attempt in
            // Without a waiting client, the account would have no owner.
            guard let password, !attempt.callers.isEmpty else { return .busy }
            if var account = attempt.confirmed {
                attempt.confirmed = nil
                // This write would undo the admin's pending change.
                guard !logins.changing.contains(attempt.name) else { return .busy }
                // After another change of the secret, the confirmed one may be wrong.
                guard logins.users.account(named: attempt.name) == account,
                    !logins.isStoring(attempt.name)
                else { return nil }
                account.password = password
                attempt.stage = .storing(account)
                logins.toStore.insert((attempt.number, account), at: 0)
                return nil
            }
            guard logins.users.account(named: attempt.name) == nil else { return nil }
            if let email = attempt.signup?.email, logins.users.account(of: email) != nil {
                return nil
            }
            let account = Account(
                id: id, name: attempt.name, email: attempt.signup?.email, password: password,
                createdAtMs: nowMs)
            attempt.stage = .storing(account)
            logins.toStore.insert((attempt.number, account), at: 0)
            return nil
        }
    }

    /// Reports whether an account from `takeNextAccountToStore` is now durable or was refused.
    /// Returns the account if it is stored.
    @discardableResult
    public mutating func didStore(attempt number: UInt64, isStored: Bool, nowNs: UInt64) -> Account?
    {
        guard let index = index(of: number), case .storing(let account) = attempts[index].stage
        else { return nil }
        if isStored {
            let newSecret = attempts[index].newSecret
            addStoredAccount(account)
            let digest = newSecret.map { key.mac(of: $0.secret) } ?? attempts[index].digest
            verified.remember(digest, of: account, nowNs: nowNs)
            _ = recordSuccess(of: attempts[index], for: account, nowNs: nowNs)
            finishAttempt(
                at: index,
                with: newSecret == nil
                    ? .created(account.id, account.name) : .changed(account.id, account.name))
        } else if attempts[index].newSecret == nil,
            users.account(named: account.name) != nil
                || account.email.flatMap({ users.account(of: $0) }) != nil
        {
            attempts[index].stage = .waiting
        } else {
            finishAttempt(at: index, with: .busy)
        }
        advanceAttempts(nowNs: nowNs)
        return isStored ? account : nil
    }

    // MARK: Decisions

    /// Decides an attempt's next step. The throttle is checked before any comparison.
    private mutating func decideNextStep(for attempt: inout Attempt, nowNs: UInt64) -> Decision {
        let name = attempt.name
        let address = attempt.address
        if let seconds = throttle.retryAfterS(for: name, from: address, nowNs: nowNs) {
            return .verdict(.throttled(retryAfterS: seconds))
        }
        if let signup = attempt.signup {
            if name == .admin || name == .default || users.account(named: name) != nil {
                return .verdict(.nameTaken)
            }
            if users.account(of: signup.email) != nil { return .verdict(.emailTaken) }
        }
        if name == .admin || name == .default {
            // The secrets of built-in users are not in the store.
            if attempt.newSecret != nil { return .verdict(.notAllowed) }
            guard name == .admin, let admin, attempt.digest == admin else {
                throttle.recordFailure(name, from: address, nowNs: nowNs)
                return .verdict(name == .admin && admin != nil ? .wrongSecret : .notAllowed)
            }
            throttle.recordSuccess(name, from: address, nowNs: nowNs)
            return .verdict(.accepted(.admin, .admin))
        }
        if let account = users.account(named: name) {
            if attempt.newSecret != nil, isStoring(name) { return .wait }
            if attempt.confirmed == account { return .hash(.derive(settings.cost), .deriving) }
            guard verified.isVerified(attempt.digest, of: account, nowNs: nowNs) else {
                return .hash(.compare(with: account.password), .comparing(account))
            }
            let verdict = recordSuccess(of: attempt, for: account, nowNs: nowNs)
            guard attempt.newSecret != nil, account.state == .active else {
                return .verdict(verdict)
            }
            attempt.confirmed = account
            return .hash(.derive(settings.cost), .deriving)
        }
        let creations = attempts.filter(\.creates)
        if creations.contains(where: {
            $0.name == name || ($0.signup != nil && $0.signup == attempt.signup)
        }) {
            return .wait
        }
        if attempt.onlyKnown { return .hash(.compare(with: dummyHash), .comparing(nil)) }
        guard users.hasCapacity(beside: creations.count) else { return .verdict(.full) }
        if !attempt.isLocal, let seconds = throttle.creationRetryAfterS(from: address, nowNs: nowNs)
        {
            return .verdict(.throttled(retryAfterS: seconds))
        }
        return .hash(.derive(settings.cost), .deriving)
    }

    private func isStoring(_ name: UserName) -> Bool {
        attempts.contains { attempt in
            guard case .storing = attempt.stage else { return false }
            return attempt.name == name
        }
    }

    /// Handles an attempt whose secret is correct.
    private mutating func recordSuccess(
        of attempt: Attempt, for account: Account, nowNs: UInt64
    ) -> Verdict {
        throttle.recordSuccess(attempt.name, from: attempt.address, nowNs: nowNs)
        return account.state == .active ? .accepted(account.id, account.name) : .notAllowed
    }

    /// Finishes the attempts whose verdict has become known, and begins the next hash.
    private mutating func advanceAttempts(nowNs: UInt64) {
        let byRank = ranksFirst
        let waiting = attempts.filter(\.isWaiting).sorted {
            if byRank, $0.rank != $1.rank { return $0.rank < $1.rank }
            return ($0.turn, $0.number) < ($1.turn, $1.number)
        }
        for attempt in waiting {
            guard let index = index(of: attempt.number) else { continue }
            var attempt = attempt
            switch decideNextStep(for: &attempt, nowNs: nowNs) {
            case .verdict(let verdict): finishAttempt(at: index, with: verdict)
            case .hash(let work, let stage) where !isHashing:
                isHashing = true
                // A hash chosen by rank does not advance the turn, so waiting attempts keep theirs.
                if !byRank { turn = max(turn, attempt.turn) }
                ranksFirst.toggle()
                var secret = attempt.secret
                if case .deriving = stage {
                    if let newSecret = attempt.newSecret {
                        secret = newSecret
                    } else if !attempt.isLocal {
                        throttle.recordCreation(from: attempt.address, nowNs: nowNs)
                    }
                }
                attempt.stage = stage
                attempts[index] = attempt
                toHash = HashJob(attempt: attempt.number, secret: secret, work: work)
            case .hash, .wait: break
            }
        }
    }

    /// Handles a finished hash. `decide` returns the verdict, or nil if the attempt continues.
    private mutating func finishHash(
        attempt number: UInt64, nowNs: UInt64,
        _ decide: (inout Logins, inout Attempt) -> Verdict?
    ) {
        isHashing = false
        if let index = index(of: number) {
            var attempt = attempts[index]
            let verdict = decide(&self, &attempt)
            if case .storing = attempt.stage {} else { attempt.stage = .waiting }
            attempts[index] = attempt
            if let verdict {
                finishAttempt(at: index, with: verdict)
            } else if attempt.callers.isEmpty {
                attempts.remove(at: index)
            }
        }
        advanceAttempts(nowNs: nowNs)
    }

    /// Gives the verdict to all clients of the attempt. Only one counts as an account's creator.
    private mutating func finishAttempt(at index: Int, with verdict: Verdict) {
        let attempt = attempts.remove(at: index)
        var verdict = verdict
        for caller in attempt.callers {
            attemptOfCaller[caller] = nil
            results.append(
                LoginResult(
                    caller: caller, verdict: verdict, name: attempt.name, address: attempt.address))
            if case .created(let id, let name) = verdict { verdict = .accepted(id, name) }
        }
    }

    private func index(of number: UInt64) -> Int? {
        attempts.firstIndex { $0.number == number }
    }
}
