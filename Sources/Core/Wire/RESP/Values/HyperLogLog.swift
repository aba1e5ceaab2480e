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
    static let headBytes = 16
    private static let denseBytes = headBytes + registersCount * 6 / 8
    /// Bits of a hash that follow the register's number.
    private static let runMax = 50
    private static let staleBit: UInt64 = 1 << 63

    /// The stored form of a HyperLogLog without elements.
    static var emptyBytes: [UInt8] {
        var runs = SparseWriter()
        runs.append(0, count: registersCount)
        return head(isDense: false, estimateField: staleBit) + (runs.finish() ?? [])
    }

    /// Why bytes are not a valid HyperLogLog.
    public enum DecodingError: Error { case otherValue, corrupted }

    /// The register that an element belongs to, and the least value that the element gives it.
    public struct Register: Sendable {
        let index: Int
        let value: UInt8
    }

    /// Eight registers in each word, one in a byte, the first one lowest.
    private var words = [UInt64](repeating: 0, count: registersCount / 8)
    public private(set) var isDense = false
    /// The estimate cached in the head. It stays there even when it is stale.
    private var lastEstimate: UInt64 = 0

    public init() {}

    public var registers: [UInt8] {
        (0..<Self.registersCount).map { Self.byte($0 % 8, of: words[$0 / 8]) }
    }

    @inline(__always)
    private static func byte(_ index: Int, of word: UInt64) -> UInt8 {
        UInt8(truncatingIfNeeded: word &>> (8 &* index))
    }

    // MARK: Reading

    /// Whether a value has a HyperLogLog head and the right length for its form.
    public static func hasValidHead(_ bytes: RawSpan) -> Bool {
        guard bytes.count >= headBytes, bytes[0] == 0x48, bytes[1] == 0x59,
            bytes[2] == 0x4C, bytes[3] == 0x4C, bytes[4] <= 1
        else { return false }
        return bytes[4] == 1 || bytes.count == denseBytes
    }

    /// Whether bytes with a valid head have the dense form.
    static func isDense(_ bytes: RawSpan) -> Bool { bytes[4] == 0 }

    public init(_ bytes: RawSpan) throws(DecodingError) {
        self.init()
        try merge(bytes)
        lastEstimate = Self.rawEstimateField(in: bytes) & ~Self.staleBit
    }

    /// Raises each register to its value in a stored HyperLogLog. An error may leave some raised.
    public mutating func merge(_ bytes: RawSpan) throws(DecodingError) {
        guard Self.hasValidHead(bytes) else { throw .otherValue }
        if Self.isDense(bytes) { mergeDense(bytes) } else { try mergeSparse(bytes) }
    }

    private mutating func mergeDense(_ bytes: RawSpan) {
        isDense = true
        var words = self.words.mutableSpan
        for index in words.indices {
            // Eight registers fill six bytes. The load begins earlier, so it stays in bounds.
            var new = bytes.integer(at: Self.headBytes + 6 * index - 2, as: UInt64.self) >> 16
            new = new & 0xFF_FFFF | new << 8 & 0x00FF_FFFF_0000_0000
            new = new & 0x0000_0FFF_0000_0FFF | new << 4 & 0x0FFF_0000_0FFF_0000
            new = new & 0x003F_003F_003F_003F | new << 2 & 0x3F00_3F00_3F00_3F00
            words[index] = Self.maxOfEachRegister(words[index], new)
        }
    }

    @inline(__always)
    private static func maxOfEachRegister(_ one: UInt64, _ other: UInt64) -> UInt64 {
        // No register uses the top bit of its byte. That bit survives unless `other` is greater.
        let tops: UInt64 = 0x8080_8080_8080_8080
        let survivors = ((one | tops) &- other) & tops
        let mask = survivors &- survivors >> 7
        return one & mask | other & ~mask
    }

    private mutating func mergeSparse(_ bytes: RawSpan) throws(DecodingError) {
        var cursor = SparseCursor()
        while let run = cursor.run(in: bytes) {
            guard run.end <= Self.registersCount else { throw .corrupted }
            if run.value > 0 {
                for index in cursor.index..<run.end {
                    raise(Register(index: index, value: run.value))
                }
            }
            cursor.advance(past: run)
        }
        guard cursor.index == Self.registersCount else { throw .corrupted }
    }

    /// The runs of a sparse form: how many registers have which value.
    public static func forEachSparseRun(
        in bytes: RawSpan, _ body: (_ count: Int, _ value: UInt8) -> Void
    ) {
        var cursor = SparseCursor()
        while let run = cursor.run(in: bytes) {
            body(run.end - cursor.index, run.value)
            cursor.advance(past: run)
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

    public static func register(for element: RawSpan) -> Register {
        let hash = hash(element)
        let rest = hash >> 14 | 1 << UInt64(runMax)
        return Register(
            index: Int(hash & UInt64(registersCount - 1)),
            value: UInt8(rest.trailingZeroBitCount + 1))
    }

    /// Returns true if a register changed.
    public mutating func add(_ element: RawSpan) -> Bool { raise(Self.register(for: element)) }

    /// Returns true if the register was lower.
    @discardableResult @inline(__always)
    mutating func raise(_ register: Register) -> Bool {
        let old = words[register.index >> 3]
        let new = Self.maxOfEachRegister(old, UInt64(register.value) << (8 * (register.index & 7)))
        words[register.index >> 3] = new
        return new != old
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
        for word in words {
            for index in 0..<8 { counts[Int(Self.byte(index, of: word))] += 1 }
        }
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
        let field = estimate ?? (lastEstimate | Self.staleBit)
        if !isDense, let runs = sparseRuns() {
            return Self.head(isDense: false, estimateField: field) + runs
        }
        isDense = true
        var bytes = Self.head(isDense: true, estimateField: field)
        bytes += repeatElement(0, count: Self.denseBytes - Self.headBytes)
        var output = bytes.mutableSpan
        for (index, word) in words.enumerated() {
            var bits = word & 0x003F_003F_003F_003F | word >> 2 & 0x0FC0_0FC0_0FC0_0FC0
            bits = bits & 0x0000_0FFF_0000_0FFF | bits >> 4 & 0x00FF_F000_00FF_F000
            bits = bits & 0xFF_FFFF | bits >> 8 & 0xFFFF_FF00_0000
            let start = Self.headBytes + 6 * index
            for part in 0..<6 { output[start &+ part] = Self.byte(part, of: bits) }
        }
        return bytes
    }

    private static func head(isDense: Bool, estimateField: UInt64) -> [UInt8] {
        var bytes: [UInt8] = [0x48, 0x59, 0x4C, 0x4C, isDense ? 0 : 1, 0, 0, 0]
        for byte in 0..<8 { bytes.append(UInt8(truncatingIfNeeded: estimateField >> (8 * byte))) }
        return bytes
    }

    /// The sparse encoding; nil if it is too long or a register is too large for it.
    private func sparseRuns() -> [UInt8]? {
        var runs = SparseWriter()
        for word in words {
            for index in 0..<8 { runs.append(Self.byte(index, of: word), count: 1) }
        }
        guard let bytes = runs.finish(), bytes.count <= Self.sparseBytesMax else { return nil }
        return bytes
    }
}
