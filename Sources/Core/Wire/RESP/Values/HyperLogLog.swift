import Safety

/// Estimates the number of distinct elements, in Redis' byte format: a 16-byte head, then 16384
/// registers. Each register holds the longest run of zeros in the hashes of its elements.
///
/// ```
/// "HYLL" · u8 form · 3 unused · u64 the last estimate; its highest bit says that it no longer holds
/// form 0, dense   16384 × 6 bits, the lowest first
/// form 1, sparse  00nnnnnn: n+1 zeros · 01nnnnnn nnnnnnnn: n+1 zeros · 1vvvvvnn: n+1 times v+1
/// ```
public struct HyperLogLog {
    public static let registersCount = 16384
    private static let headBytes = 16
    private static let denseBytes = headBytes + registersCount * 6 / 8
    /// Above either limit, Redis uses the dense form.
    private static let sparseBytesMax = 3000
    private static let sparseValueMax: UInt8 = 32
    /// Bits of a hash that follow the register's number.
    private static let runMax = 50
    private static let staleBit: UInt64 = 1 << 63

    /// Why bytes are not a valid HyperLogLog.
    public enum DecodingError: Error { case otherValue, corrupted }

    public private(set) var registers: [UInt8]
    public private(set) var isDense = false
    /// The estimate cached in the head. It stays there even when it is stale.
    private var lastEstimate: UInt64 = 0

    public init() { registers = Array(repeating: 0, count: Self.registersCount) }

    // MARK: Reading

    /// Whether a value has a HyperLogLog head and the right length for its form.
    public static func hasValidHead(_ bytes: RawSpan) -> Bool {
        guard bytes.count >= headBytes, bytes[0] == 0x48, bytes[1] == 0x59,
            bytes[2] == 0x4C, bytes[3] == 0x4C, bytes[4] <= 1
        else { return false }
        return bytes[4] == 1 || bytes.count == denseBytes
    }

    public init(_ bytes: RawSpan) throws(DecodingError) {
        guard Self.hasValidHead(bytes) else { throw .otherValue }
        self.init()
        isDense = bytes[4] == 0
        lastEstimate = Self.rawEstimateField(in: bytes) & ~Self.staleBit
        if isDense {
            for index in 0..<Self.registersCount {
                let bit = index * 6
                let at = Self.headBytes + bit / 8
                let next = at + 1 < bytes.count ? bytes[at + 1] : 0
                let pair = UInt16(bytes[at]) | UInt16(next) << 8
                registers[index] = UInt8(pair >> UInt16(bit % 8) & 63)
            }
            return
        }
        var index = 0
        var isWhole = true
        Self.forEachSparseRun(in: bytes) { count, value in
            guard index + count <= Self.registersCount else {
                isWhole = false
                return
            }
            for register in index..<(index + count) { registers[register] = value }
            index += count
        }
        guard isWhole, index == Self.registersCount else { throw .corrupted }
    }

    /// The runs of a sparse form: how many registers have which value.
    public static func forEachSparseRun(
        in bytes: RawSpan, _ body: (_ count: Int, _ value: UInt8) -> Void
    ) {
        var at = headBytes
        while at < bytes.count {
            let first = bytes[at]
            at += 1
            if first & 0x80 != 0 {
                body(Int(first & 3) + 1, first >> 2 & 31 + 1)
            } else if first & 0x40 == 0 {
                body(Int(first & 63) + 1, 0)
            } else {
                // A missing second byte produces an impossibly long run.
                let second = at < bytes.count ? Int(bytes[at]) : registersCount
                at += 1
                body((Int(first & 63) << 8 | second) + 1, 0)
            }
        }
    }

    /// The estimate cached in the head, unless it is stale.
    public static func cachedEstimate(in bytes: RawSpan) -> UInt64? {
        guard bytes.count >= headBytes else { return nil }
        let kept = rawEstimateField(in: bytes)
        return kept & staleBit == 0 ? kept : nil
    }

    private static func rawEstimateField(in bytes: RawSpan) -> UInt64 {
        UInt64(littleEndian: bytes.integer(at: 8, as: UInt64.self))
    }

    // MARK: Adding

    /// Returns true if a register changed.
    public mutating func add(_ element: RawSpan) -> Bool {
        let hash = Self.hash(element)
        let index = Int(hash & UInt64(Self.registersCount - 1))
        let rest = hash >> 14 | 1 << UInt64(Self.runMax)
        let run = UInt8(rest.trailingZeroBitCount + 1)
        guard run > registers[index] else { return false }
        registers[index] = run
        return true
    }

    public mutating func merge(_ other: HyperLogLog) {
        isDense = isDense || other.isDense
        for index in registers.indices where other.registers[index] > registers[index] {
            registers[index] = other.registers[index]
        }
    }

    public mutating func makeDense() { isDense = true }

    /// MurmurHash2 of 64 bits, with the seed of Redis.
    static func hash(_ bytes: RawSpan) -> UInt64 {
        let mix: UInt64 = 0xC6A4_A793_5BD1_E995
        var hash = 0xADC8_3B19 ^ UInt64(bytes.count) &* mix
        let whole = bytes.count & ~7
        for at in stride(from: 0, to: whole, by: 8) {
            var word = UInt64(littleEndian: bytes.integer(at: at, as: UInt64.self))
            word &*= mix
            word ^= word >> 47
            word &*= mix
            hash ^= word
            hash &*= mix
        }
        if whole < bytes.count {
            for at in whole..<bytes.count {
                hash ^= UInt64(bytes[at]) << UInt64(8 * (at - whole))
            }
            hash &*= mix
        }
        hash ^= hash >> 47
        hash &*= mix
        return hash ^ hash >> 47
    }

    // MARK: Estimating

    /// How many different elements there were, by the estimator of Otmar Ertl that Redis uses.
    public var estimate: UInt64 {
        var counts = [Int](repeating: 0, count: 64)
        for value in registers { counts[Int(value)] += 1 }
        let all = Double(Self.registersCount)
        var sum = all * Self.tau((all - Double(counts[Self.runMax + 1])) / all)
        for run in stride(from: Self.runMax, through: 1, by: -1) {
            sum = (sum + Double(counts[run])) * 0.5
        }
        sum += all * Self.sigma(Double(counts[0]) / all)
        let alpha = 0.721347520444481703680
        let count = (alpha * all * all / sum).rounded(.toNearestOrAwayFromZero)
        // Clamp the result: a client can write register values that real elements never produce.
        return count < 0x1p63 ? UInt64(count) : UInt64(Int64.max)
    }

    private static func tau(_ share: Double) -> Double {
        if share == 0 || share == 1 { return 0 }
        var x = share
        var y = 1.0
        var z = 1 - share
        var before = z
        repeat {
            x = x.squareRoot()
            before = z
            y *= 0.5
            z -= (1 - x) * (1 - x) * y
        } while before != z
        return z / 3
    }

    private static func sigma(_ share: Double) -> Double {
        if share == 1 { return .infinity }
        var x = share
        var y = 1.0
        var z = share
        var before = z
        repeat {
            x *= x
            before = z
            z += x * y
            y += y
        } while before != z
        return z
    }

    // MARK: Writing

    /// The bytes to store. `estimate` is cached in the head; nil marks the cache as stale.
    public mutating func encode(estimate: UInt64? = nil) -> [UInt8] {
        if !isDense, let sparse = sparse { return encodeHead(form: 1, estimate: estimate) + sparse }
        isDense = true
        var bytes = encodeHead(form: 0, estimate: estimate)
        bytes += repeatElement(0, count: Self.denseBytes - Self.headBytes)
        for index in registers.indices {
            let bit = index * 6
            let at = Self.headBytes + bit / 8
            let pair = UInt16(registers[index]) << UInt16(bit % 8)
            bytes[at] |= UInt8(truncatingIfNeeded: pair)
            if pair > 255 { bytes[at + 1] |= UInt8(pair >> 8) }
        }
        return bytes
    }

    private func encodeHead(form: UInt8, estimate: UInt64?) -> [UInt8] {
        var bytes: [UInt8] = [0x48, 0x59, 0x4C, 0x4C, form, 0, 0, 0]
        let kept = estimate ?? (lastEstimate | Self.staleBit)
        for byte in 0..<8 { bytes.append(UInt8(truncatingIfNeeded: kept >> UInt64(8 * byte))) }
        return bytes
    }

    /// The sparse encoding; nil if it is too long or a register is too large for it.
    private var sparse: [UInt8]? {
        var bytes: [UInt8] = []
        var at = 0
        while at < registers.count {
            let value = registers[at]
            var end = at + 1
            while end < registers.count, registers[end] == value { end += 1 }
            if value > Self.sparseValueMax { return nil }
            var left = end - at
            while left > 0 {
                if value > 0 {
                    let run = min(left, 4)
                    bytes.append(0x80 | (value - 1) << 2 | UInt8(run - 1))
                    left -= run
                } else if left > 64 {
                    bytes.append(0x40 | UInt8((left - 1) >> 8))
                    bytes.append(UInt8((left - 1) & 255))
                    left = 0
                } else {
                    bytes.append(UInt8(left - 1))
                    left = 0
                }
            }
            if bytes.count > Self.sparseBytesMax { return nil }
            at = end
        }
        return bytes
    }
}
