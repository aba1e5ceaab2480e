/// How many requests are allowed per period, and how many in one burst.
public struct RateLimit: Equatable, Sendable, BitwiseCopyable {
    /// The number of requests allowed per period.
    public let count: UInt64
    public let periodS: UInt64
    public let burst: UInt64

    /// A higher count would be no real limit. The bound keeps all products below within 64 bits.
    public static let countMax: UInt64 = 1_000_000

    /// 100 a minute, 10 at once.
    public static let standard = RateLimit(count: 100, periodS: 60, burst: 10)!

    /// nil outside 1...`countMax`.
    public init?(count: UInt64, periodS: UInt64, burst: UInt64) {
        let bounds = 1...Self.countMax
        guard bounds.contains(count), bounds.contains(burst), (1...86_400).contains(periodS) else {
            return nil
        }
        self.count = count
        self.periodS = periodS
        self.burst = burst
    }

    var rate: BucketTable.Rate {
        BucketTable.Rate(intervalNs: periodS * 1_000_000_000 / count, burst: burst)
    }
}

/// The client that a rate limit applies to.
public enum RateSubject: Sendable, BitwiseCopyable {
    case user(Identifier)
    /// An anonymous client, counted by address. IPv6 counts by /64, which one ISP customer has.
    case address(IPAddress)
}

/// Whether a request is allowed, and the numbers for its `RateLimit-*` headers.
public struct RateVerdict: Equatable, Sendable, BitwiseCopyable {
    public let allowed: Bool
    /// `RateLimit-Limit`: the bucket's capacity.
    public let limit: UInt64
    /// `RateLimit-Remaining`.
    public let remaining: UInt64
    /// `RateLimit-Reset`: seconds until the bucket is full.
    public let resetS: UInt64
    /// `Retry-After`: seconds until the next request is allowed; zero if this one was allowed.
    public let retryAfterS: UInt64
}

/// One token bucket per principal.
public struct RateBuckets: ~Copyable {
    private var table: BucketTable
    private let seed: SipKey
    private let rate: BucketTable.Rate

    /// `capacity` buckets of 16 bytes; `seed` is random. A full table evicts the bucket that would
    /// refill first.
    public init(_ limit: RateLimit, capacity: Int, seed: SipKey) {
        table = BucketTable(capacity: capacity)
        self.seed = seed
        rate = limit.rate
    }

    /// Counts one request. `nowNs` is monotonic.
    public mutating func spend(for subject: RateSubject, nowNs: UInt64) -> RateVerdict {
        let level = table.spend(key: key(of: subject), rate: rate, nowNs: nowNs)
        return RateVerdict(
            allowed: level.allowed, limit: rate.burst, remaining: level.remaining,
            resetS: secondsRoundedUp(fromNs: level.resetNs),
            retryAfterS: level.allowed ? 0 : secondsRoundedUp(fromNs: level.retryNs))
    }

    /// Counts as many of `count` requests as the bucket allows, and returns their number.
    public mutating func spend(upTo count: Int, for subject: RateSubject, nowNs: UInt64) -> Int {
        Int(table.spend(upTo: UInt64(count), key: key(of: subject), rate: rate, nowNs: nowNs))
    }

    /// Refunds requests that were counted but not served.
    public mutating func refund(_ count: Int, for subject: RateSubject, nowNs: UInt64) {
        table.refund(UInt64(count), key: key(of: subject), rate: rate, nowNs: nowNs)
    }

    private func key(of subject: RateSubject) -> UInt64 {
        switch subject {
        case .user(let user): seed.hash(user.high, user.low, kind: 1)
        case .address(let address):
            seed.hash(address.customerBlock.high, address.customerBlock.low, kind: 2)
        }
    }
}

/// Rounds up, so that a client that waits this long is admitted.
func secondsRoundedUp(fromNs ns: UInt64) -> UInt64 { (ns + 999_999_999) / 1_000_000_000 }
