import Safety

/// Token buckets for any number of principals in fixed memory.
///
/// A bucket is one number: the time at which it is full again (the 'theoretical arrival time' of
/// GCRA, ITU-T I.371). Spending a token adds one interval to that time. A full bucket equals an
/// absent one, so entries are never removed, only overwritten. Keys are 64-bit keyed hashes
/// (`SipHash`), so an attacker can't choose an entry's position.
///
/// If all eight entries of a set are in use, the one that would refill first is evicted. So a
/// crowded table can only relax a limit. It never causes a refusal.
struct BucketTable: ~Copyable {
    /// How fast a bucket fills and how much it holds.
    struct Rate: Equatable, Sendable, BitwiseCopyable {
        let intervalNs: UInt64
        let burst: UInt64

        var spanNs: UInt64 { intervalNs * burst }
    }

    struct Level: Equatable, Sendable, BitwiseCopyable {
        var allowed: Bool
        /// The number of tokens available now.
        var remaining: UInt64
        /// The time until the bucket is full again.
        var resetNs: UInt64
        /// The time until the next token is available; zero if one is available now.
        var retryNs: UInt64
    }

    private static let ways = 8

    private var keys: PagedArray<UInt64>
    private var fullAtNs: PagedArray<UInt64>
    private let setMask: Int

    /// Space for at least `capacity` buckets, rounded up to a power of two; 16 bytes each.
    init(capacity: Int) {
        var sets = 1
        while sets * Self.ways < capacity { sets *= 2 }
        keys = .zeroes(sets * Self.ways)
        fullAtNs = .zeroes(sets * Self.ways)
        setMask = sets - 1
    }

    /// Spends a token, if one is available.
    mutating func spend(key: UInt64, rate: Rate, nowNs: UInt64) -> Level {
        let isSpent = spend(upTo: 1, key: key, rate: rate, nowNs: nowNs) == 1
        var after = peek(key: key, rate: rate, nowNs: nowNs)
        after.allowed = isSpent
        return after
    }

    /// Spends at most `count` tokens, and returns their number.
    mutating func spend(upTo count: UInt64, key: UInt64, rate: Rate, nowNs: UInt64) -> UInt64 {
        let entry = findEntry(key: key, nowNs: nowNs)
        let refillNs = timeUntilFullNs(entry: entry, rate: rate, nowNs: nowNs)
        let spent = min(count, level(refillNs: refillNs, rate: rate).remaining)
        guard spent > 0 else { return 0 }
        let index = entry ?? indexToReplace(for: key, nowNs: nowNs)
        keys[index] = key
        fullAtNs[index] = nowNs + refillNs + spent * rate.intervalNs
        return spent
    }

    /// Puts tokens back into the bucket.
    mutating func refund(_ count: UInt64, key: UInt64, rate: Rate, nowNs: UInt64) {
        guard let entry = findEntry(key: key, nowNs: nowNs) else { return }
        fullAtNs[entry] -= min(fullAtNs[entry], count * rate.intervalNs)
    }

    /// Returns the bucket's level without spending a token.
    func peek(key: UInt64, rate: Rate, nowNs: UInt64) -> Level {
        level(
            refillNs: timeUntilFullNs(
                entry: findEntry(key: key, nowNs: nowNs), rate: rate, nowNs: nowNs), rate: rate)
    }

    /// Fills the bucket.
    mutating func refill(key: UInt64, nowNs: UInt64) {
        if let entry = findEntry(key: key, nowNs: nowNs) { fullAtNs[entry] = 0 }
    }

    private func level(refillNs: UInt64, rate: Rate) -> Level {
        let left = rate.spanNs - refillNs
        let remaining = left / rate.intervalNs
        return Level(
            allowed: remaining > 0, remaining: remaining, resetNs: refillNs,
            retryNs: remaining > 0 ? 0 : rate.intervalNs - left)
    }

    /// The time until the bucket is full. It is capped at the refill time of an empty bucket, so
    /// that a clock that goes back locks nobody out.
    private func timeUntilFullNs(entry: Int?, rate: Rate, nowNs: UInt64) -> UInt64 {
        guard let entry else { return 0 }
        let fullAt = fullAtNs[entry]
        return fullAt > nowNs ? min(fullAt - nowNs, rate.spanNs) : 0
    }

    private func findEntry(key: UInt64, nowNs: UInt64) -> Int? {
        let set = (Int(truncatingIfNeeded: key) & setMask) * Self.ways
        for way in 0..<Self.ways where keys[set + way] == key && fullAtNs[set + way] > nowNs {
            return set + way
        }
        return nil
    }

    private func indexToReplace(for key: UInt64, nowNs: UInt64) -> Int {
        let set = (Int(truncatingIfNeeded: key) & setMask) * Self.ways
        var chosen = 0
        for way in 1..<Self.ways where fullAtNs[set + way] < fullAtNs[set + chosen] {
            chosen = way
        }
        return set + chosen
    }
}
