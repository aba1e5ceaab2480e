/// Slows down clients that guess secrets. Only failures are charged.
///
/// Each failure is counted three times, all in fixed memory:
///
/// - by *user and address*. An address can use up only its own allowance for a user.
/// - by *address* (an IPv6 one by its /64). It stops one client that tries many names.
/// - by *user*. It slows guesses at one user from many addresses. It fills faster than one address
///   may fail at one user, so no address can empty it alone.
///
/// Only the first count applies to an address from which the user has logged in before. So
/// attackers elsewhere can't lock users out of their usual addresses. Behind a proxy that gives all
/// clients one address, one client's guesses lock out only users who are new there.
///
/// New accounts are counted separately, by address: each costs a hash and is permanent.
///
/// A full table forgets failures (`BucketTable`). It never causes a refusal.
public struct LoginThrottle: ~Copyable {
    /// The allowed burst of failures, and the interval after which one more is allowed.
    public struct Policy: Sendable, BitwiseCopyable {
        public struct Allowance: Sendable, BitwiseCopyable {
            let burst: UInt64
            let intervalS: UInt64

            public init(burst: UInt64, intervalS: UInt64) {
                self.burst = max(1, burst)
                self.intervalS = max(1, intervalS)
            }

            fileprivate var rate: BucketTable.Rate {
                BucketTable.Rate(intervalNs: intervalS * 1_000_000_000, burst: burst)
            }
        }

        public var userFromAddress = Allowance(burst: 10, intervalS: 60)
        /// The limit per address. It is high enough for an office behind one address.
        public var address = Allowance(burst: 30, intervalS: 6)
        /// 4,320 guesses a day: guessing six random digits takes four months on average.
        public var user = Allowance(burst: 50, intervalS: 20)
        /// Accounts that one address may create.
        public var creation = Allowance(burst: 20, intervalS: 5)

        public static let standard = Policy()

        public init() {}
    }

    /// How long a user's address is remembered after the last login from it.
    public static let knownLifetimeS: UInt64 = 30 * 86_400

    private let seed: SipKey
    private let pairRate: BucketTable.Rate
    private let addressRate: BucketTable.Rate
    private let userRate: BucketTable.Rate
    private let creationRate: BucketTable.Rate
    private var pairs: BucketTable
    private var addresses: BucketTable
    private var users: BucketTable
    private var creators: BucketTable
    /// Users and the addresses they logged in from. A pair is known until its bucket refills, so a
    /// full set of eight evicts the least recently seen pair.
    private var known: BucketTable
    private static let knownRate = BucketTable.Rate(
        intervalNs: knownLifetimeS * 1_000_000_000, burst: 1)
    /// Evicting a known pair takes this many successful logins, and each costs a hash.
    private static let knownPerBucket = 8

    /// `capacity` sets the size of the tables, whose entries have 16 bytes each. `seed` must be
    /// random, so that an attacker cannot choose names that collide.
    public init(_ policy: Policy = .standard, capacity: Int = 8192, seed: SipKey) {
        self.seed = seed
        pairRate = policy.userFromAddress.rate
        addressRate = policy.address.rate
        userRate = policy.user.rate
        creationRate = policy.creation.rate
        pairs = BucketTable(capacity: capacity)
        addresses = BucketTable(capacity: capacity)
        users = BucketTable(capacity: capacity)
        creators = BucketTable(capacity: capacity)
        known = BucketTable(capacity: capacity * Self.knownPerBucket)
    }

    /// The bucket keys under which a failure is counted.
    private struct Keys {
        let user: UInt64
        let address: UInt64
        let pair: UInt64
    }

    /// The seconds to wait before `address` may try `user`; nil if it may try now. The check spends
    /// no allowance. `nowNs` is monotonic.
    public func retryAfterS(for user: UserName, from address: IPAddress, nowNs: UInt64) -> UInt64? {
        let keys = keys(for: user, from: address)
        var waitNs = pairs.peek(key: keys.pair, rate: pairRate, nowNs: nowNs).retryNs
        if !hasLoggedIn(keys, nowNs: nowNs) {
            waitNs = max(
                waitNs, addresses.peek(key: keys.address, rate: addressRate, nowNs: nowNs).retryNs)
            waitNs = max(waitNs, users.peek(key: keys.user, rate: userRate, nowNs: nowNs).retryNs)
        }
        return waitNs == 0 ? nil : secondsRoundedUp(fromNs: waitNs)
    }

    /// Records a login with a wrong secret.
    public mutating func recordFailure(_ user: UserName, from address: IPAddress, nowNs: UInt64) {
        let keys = keys(for: user, from: address)
        _ = pairs.spend(key: keys.pair, rate: pairRate, nowNs: nowNs)
        _ = addresses.spend(key: keys.address, rate: addressRate, nowNs: nowNs)
        _ = users.spend(key: keys.user, rate: userRate, nowNs: nowNs)
    }

    /// Records a successful login. Failures are not reset. Otherwise a client's own logins, or
    /// those of a busy pool at the same address, would earn more guesses.
    public mutating func recordSuccess(_ user: UserName, from address: IPAddress, nowNs: UInt64) {
        let keys = keys(for: user, from: address)
        known.refill(key: keys.pair, nowNs: nowNs)
        _ = known.spend(key: keys.pair, rate: Self.knownRate, nowNs: nowNs)
    }

    /// Whether `user` has logged in from `address` before.
    func hasLoggedIn(_ user: UserName, from address: IPAddress, nowNs: UInt64) -> Bool {
        hasLoggedIn(keys(for: user, from: address), nowNs: nowNs)
    }

    private func hasLoggedIn(_ keys: Keys, nowNs: UInt64) -> Bool {
        known.peek(key: keys.pair, rate: Self.knownRate, nowNs: nowNs).resetNs > 0
    }

    /// The seconds to wait before `address` may create an account; nil if it may do so now.
    func creationRetryAfterS(from address: IPAddress, nowNs: UInt64) -> UInt64? {
        let waitNs = creators.peek(key: key(for: address), rate: creationRate, nowNs: nowNs).retryNs
        return waitNs == 0 ? nil : secondsRoundedUp(fromNs: waitNs)
    }

    /// Counts an account creation against the address.
    mutating func recordCreation(from address: IPAddress, nowNs: UInt64) {
        _ = creators.spend(key: key(for: address), rate: creationRate, nowNs: nowNs)
    }

    private func key(for address: IPAddress) -> UInt64 {
        seed.hash(address.customerBlock.high, address.customerBlock.low, kind: 1 << 62)
    }

    private func keys(for user: UserName, from address: IPAddress) -> Keys {
        let userKey = user.hashed(with: seed)
        let addressKey = key(for: address)
        return Keys(
            user: userKey, address: addressKey, pair: seed.hash(userKey, addressKey, kind: 1 << 63))
    }
}
