public import Accounts
import Identity
import Machine
package import Safety
import Storage

/// Identifies who sends a request, and limits how many requests they may send.
public struct ShardAccounts: ~Copyable {
    /// Checks tokens and API keys, and knows which logins have ended.
    public package(set) var authenticator: TokenAuthenticator
    /// The API keys of all users.
    public let keyRing: KeyRing
    let grants: GrantRegistry
    let usage: UsageCounters
    /// Set with `DATABASE_URL`. Accounts, API keys and usage then go to the database instead of the
    /// node's own tables.
    public let database: DatabaseExchange?
    /// When the shard next saves its usage counts.
    var usageDueMs: UInt64?
    /// When the shard next asks for a round of `OwnerNumbers`. nil: it has no stored names.
    var roundDueMs: UInt64?
    let trustedProxies: TrustedProxies
    /// Counts requests against `--rate`.
    package let rates: ServedRates
    /// Handles logins. Only shard 0 has it.
    let service: Immortal<AccountService>?
    /// Checks public-key signatures of tokens. nil without `--token-keys`.
    package let signatures: Immortal<SignatureChecks>?
    /// Set while the service is told that the cluster has not agreed on a record.
    var clusterRefusal: StaticString?
    /// The keys of records in `ReservedTable.logins` that wait to be deleted.
    var obsoleteRevocations: [Identifier] = []

    init(_ start: ShardStart) {
        authenticator = TokenAuthenticator(start.accounts)
        keyRing = start.accounts.shared.keys
        grants = start.accounts.shared.grants
        usage = start.usage
        database = start.database
        trustedProxies = start.accounts.trustedProxies
        rates = start.rates
        let waker = start.state.value.wakers[start.shardIndex]
        signatures = start.accounts.keys.map {
            Immortal(SignatureChecks(pool: $0.worker, waker: waker))
        }
        if start.shardIndex == 0 {
            service = Immortal(AccountService(start.accounts, waker: waker, log: start.log))
        } else {
            service = nil
        }
    }

    /// When usage is next saved, a round is requested, or failed logins are summed up.
    @inline(__always)
    var nextDueMs: UInt64? {
        mutating get { earlier(earlier(usageDueMs, roundDueMs), service?.value.summaryDueMs) }
    }
}
