public import Identity
public import Machine
public import Options

/// Limits the requests of each user or address to `--rate`.
///
/// All shards share one count, because the connections of a user may be on any shard. They use it
/// under a lock that is held for a few dozen instructions.
public final class RequestRates: Sendable {
    /// Users and addresses counted at a time, 16 bytes each. When there are more, the one closest
    /// to its full allowance is forgotten.
    private static let principalsMax = 64 * 1024

    public let limit: RateLimit
    @usableFromInline let buckets: Guarded<RateBuckets>

    init(_ limit: RateLimit?) {
        guard let limit else { fatalError("the options accepted an invalid rate") }
        self.limit = limit
        buckets = Guarded(
            RateBuckets(limit, capacity: Self.principalsMax, seed: Randomness.sipKey()))
    }

    /// Counts one request.
    @inlinable
    public func acquire(for subject: RateSubject, nowNs: UInt64) -> RateVerdict {
        buckets.withLock { $0.spend(for: subject, nowNs: nowNs) }
    }

    /// Counts as many of `count` requests as the rate allows, and returns their number.
    @inlinable
    public func acquire(upTo count: Int, for subject: RateSubject, nowNs: UInt64) -> Int {
        buckets.withLock { $0.spend(upTo: count, for: subject, nowNs: nowNs) }
    }

    /// Counts all of `count` requests, or none. Returns nil, or in how many seconds the rate allows
    /// them and one more.
    public func acquireOrRetryAfterS(exactly count: Int, for subject: RateSubject, nowNs: UInt64)
        -> UInt64?
    {
        let acquired = acquire(upTo: count, for: subject, nowNs: nowNs)
        guard acquired < count else { return nil }
        refund(acquired, to: subject, nowNs: nowNs)
        let missing = UInt64(count - acquired + 1)
        return (missing * limit.periodS + limit.count - 1) / limit.count
    }

    /// Refunds requests that were counted but not served.
    @inlinable
    public func refund(_ count: Int, to subject: RateSubject, nowNs: UInt64) {
        buckets.withLock { $0.refund(count, for: subject, nowNs: nowNs) }
    }
}

/// The rate limiter, and which requests it counts.
public struct ServedRates: Sendable {
    public let buckets: RequestRates
    /// True if `--rate` was given: all requests are counted. Otherwise only `/v1` requests are.
    public let countsAll: Bool

    public init(_ rate: Rate?) {
        buckets = RequestRates(
            rate.map {
                RateLimit(
                    count: UInt64($0.count), periodS: UInt64($0.periodS), burst: UInt64($0.burst))
            } ?? .standard)
        countsAll = rate != nil
    }
}
