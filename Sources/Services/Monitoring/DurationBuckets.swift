/// Histogram buckets for durations from a microsecond to seconds. The bounds double every four
/// buckets, so a quantile that is read from them is at most a quarter too high.
///
/// A bucket counts durations above the previous bound, up to and including its own, as in
/// Prometheus.
@usableFromInline
enum DurationBuckets {
    /// The first bound is 1,024 ns. Turns that find nothing to do are shorter.
    @inlinable static var firstExponent: Int { 10 }
    /// The last bound is 8.6 s. Longer durations go to one more bucket, which has no bound.
    @inlinable static var lastExponent: Int { 33 }
    @inlinable static var stepBits: Int { 2 }

    @inlinable static var count: Int { (lastExponent - firstExponent) << stepBits + 2 }

    @inlinable
    static func index(ofNs ns: UInt64) -> Int {
        // A duration equal to a bound belongs to the bucket below it.
        let value = ns &- (ns > 0 ? 1 : 0)
        guard value >> UInt64(firstExponent) > 0 else { return 0 }
        let exponent = 63 &- value.leadingZeroBitCount
        guard exponent < lastExponent else { return count - 1 }
        let step = Int(truncatingIfNeeded: value >> UInt64(exponent &- stepBits)) & 3
        return (exponent &- firstExponent) << stepBits &+ step &+ 1
    }

    /// The longest duration a bucket holds; nil for the last, which has no bound.
    static func upperBoundNs(ofBucket index: Int) -> UInt64? {
        guard index < count - 1 else { return nil }
        let exponent = UInt64(firstExponent + index >> stepBits)
        let step = UInt64(index & 3)
        return (4 + step) << (exponent - UInt64(stepBits))
    }

    /// The lowest bound that `part` of the counted durations do not exceed; 0 if nothing was
    /// counted. If they exceed every bound, this returns the last one.
    static func quantileNs(_ part: Double, of counts: [UInt64]) -> UInt64 {
        let total = counts.reduce(0, &+)
        guard total > 0 else { return 0 }
        let wanted = max(1, UInt64((Double(total) * part).rounded(.up)))
        var seen: UInt64 = 0
        for (index, count) in counts.enumerated() {
            seen &+= count
            if seen >= wanted {
                return upperBoundNs(ofBucket: index) ?? upperBoundNs(ofBucket: self.count - 2) ?? 0
            }
        }
        return 0
    }
}
