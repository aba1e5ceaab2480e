import Accounts
import Identity
import Machine
import Safety
import Storage

/// Identifies who sends a request, and limits how many requests they may send.
@safe struct ShardAccounts: ~Copyable {
    var authenticator: TokenAuthenticator
    let keyRing: KeyRing
    let grants: GrantRegistry
    let usage: UsageCounters
    /// Set with `DATABASE_URL`. Accounts, API keys and usage then go to the database instead of the
    /// node's own tables.
    let database: DatabaseExchange?
    /// When the shard next saves its usage counts.
    var usageDueMs: UInt64?
    let trustedProxies: TrustedProxies
    /// Counts requests against `--rate`.
    let rates: ServedRates
    /// Handles logins. Only shard 0 has it.
    let service: UnsafeMutablePointer<AccountService>?
    /// Checks public-key signatures of tokens. nil without `--token-keys`.
    let signatures: UnsafeMutablePointer<SignatureChecks>?
    /// In a cluster: the serials of accounts that are being stored. Until they are stored, this
    /// node stays the write leader.
    var storedAsLeader: Set<UInt64> = []
    /// Set while an account change is being refused because the cluster has no majority.
    var lacksMajority = false
    /// The keys of records in `ReservedTable.logins` that wait to be deleted.
    var needlessLogins: [Identifier] = []

    init(_ start: ShardStart) {
        authenticator = TokenAuthenticator(start.accounts)
        keyRing = start.accounts.shared.keys
        grants = start.accounts.shared.grants
        usage = start.usage
        database = start.database
        trustedProxies = start.accounts.trustedProxies
        rates = start.rates
        if let keys = start.accounts.keys {
            unsafe signatures = .allocate(capacity: 1)
            unsafe signatures?.initialize(
                to: SignatureChecks(
                    pool: keys.worker, waker: start.state.value.wakers[start.number]))
        } else {
            unsafe signatures = nil
        }
        guard start.number == 0 else {
            unsafe service = nil
            return
        }
        let place = UnsafeMutablePointer<AccountService>.allocate(capacity: 1)
        unsafe place.initialize(
            to: AccountService(start.accounts, waker: start.state.value.wakers[0], log: start.log)
        )
        unsafe service = unsafe place
    }

    /// When usage is next saved, or failed logins are summed up.
    @inline(__always)
    var nextDueMs: UInt64? {
        mutating get { unsafe earlier(usageDueMs, service?.pointee.summaryDueMs) }
    }
}
