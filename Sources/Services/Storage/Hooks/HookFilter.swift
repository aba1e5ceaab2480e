public import Cluster
import Glibc
import Keyspace
import Safety
import Synchronization

/// Tells any shard, without a lock, whether a key may have a hook. It is a counting Bloom filter of
/// topics. One thread changes it.
///
/// A topic is a number: a hash, with the length of its prefix in the lowest 11 bits.
///
/// It is safe because it owns its counters, and masks each index.
@safe public final class HookFilter: @unchecked Sendable {
    /// With 100,000 topics, one lookup in 2,500 is a false alarm. Untouched pages take no memory.
    private static let counterCount = 4 << 20
    private static let lengthBits: UInt64 = 0x7FF
    private static let wholeKey: UInt64 = 0x7FF
    private static let wholeTable: UInt64 = 0x7FE

    /// Under a map, the groups whose hooks this node sends.
    public let groups: GroupSet?
    private let seed: UInt64
    /// A counter that has reached its maximum stays there.
    private let counters: UnsafeMutablePointer<Atomic<UInt8>>
    /// How many topics have a prefix of each length, and how many are whole keys.
    private let lengths: UnsafeMutablePointer<Atomic<Int>>

    public init(seed: UInt64, groups: GroupSet? = nil) {
        self.groups = groups
        self.seed = seed
        unsafe counters = calloc(Self.counterCount, 1).assumingMemoryBound(to: Atomic<UInt8>.self)
        unsafe lengths = calloc(2048, 8).assumingMemoryBound(to: Atomic<Int>.self)
    }

    deinit {
        unsafe free(counters)
        unsafe free(lengths)
    }

    /// The number of a topic. Its table counts as hooked from now on.
    public func registerTopic(table: RawSpan, key: RawSpan, isPrefix: Bool) -> UInt64 {
        let start = Self.mix(seed, table)
        let marker = Self.topicNumber(hash: start, length: Self.wholeTable)
        // Other topics may share these counters, and must not take them back to zero.
        for probe in 0..<3 {
            unsafe counters[Self.counterIndex(of: marker, probe: probe)].store(
                .max, ordering: .releasing)
        }
        return Self.topicNumber(
            hash: Self.mix(start, key), length: isPrefix ? UInt64(key.count) : Self.wholeKey)
    }

    /// Adds a topic (1), or removes it (-1).
    public func adjustCount(of topic: UInt64, by step: Int) {
        unsafe lengths[Int(topic & Self.lengthBits)].add(step, ordering: .releasing)
        for probe in 0..<3 {
            let counter = unsafe counters + Self.counterIndex(of: topic, probe: probe)
            let old = unsafe counter.pointee.load(ordering: .relaxed)
            guard old < .max else { continue }
            unsafe counter.pointee.store(UInt8(clamping: Int(old) + step), ordering: .releasing)
        }
    }

    /// Calls `visit` with each topic that may name the key, until it returns true.
    @inline(__always)
    public func hasTopic(table: RawSpan, key: RawSpan, where visit: (UInt64) -> Bool) -> Bool {
        var hash = Self.mix(seed, table)
        guard mayContain(Self.topicNumber(hash: hash, length: Self.wholeTable)) else {
            return false
        }
        for length in 0...key.count {
            if unsafe lengths[length & 2047].load(ordering: .acquiring) > 0,
                case let topic = Self.topicNumber(hash: hash, length: UInt64(length)),
                mayContain(topic), visit(topic)
            {
                return true
            }
            if length < key.count { hash = Self.mix(hash, key[length]) }
        }
        // Reading a counter usually misses the cache.
        guard unsafe lengths[Int(Self.wholeKey)].load(ordering: .acquiring) > 0 else {
            return false
        }
        let topic = Self.topicNumber(hash: hash, length: Self.wholeKey)
        return mayContain(topic) && visit(topic)
    }

    @inline(__always)
    private func mayContain(_ topic: UInt64) -> Bool {
        for probe in 0..<3
        where unsafe counters[Self.counterIndex(of: topic, probe: probe)].load(ordering: .acquiring)
            == 0
        {
            return false
        }
        return true
    }

    @inline(__always)
    private static func mix(_ start: UInt64, _ bytes: RawSpan) -> UInt64 {
        var hash = start
        for index in 0..<bytes.count { hash = mix(hash, bytes[index]) }
        return hash
    }

    @inline(__always)
    private static func mix(_ hash: UInt64, _ byte: UInt8) -> UInt64 {
        ((hash &<< 29 | hash &>> 35) ^ UInt64(byte)) &* 0x9E37_79B9_7F4A_7C15
    }

    @inline(__always)
    private static func topicNumber(hash: UInt64, length: UInt64) -> UInt64 {
        let mixed = (hash ^ hash &>> 31 ^ length) &* 0xD6E8_FEB8_6659_FD93
        return mixed & ~lengthBits | length
    }

    @inline(__always)
    private static func counterIndex(of topic: UInt64, probe: Int) -> Int {
        Int(truncatingIfNeeded: topic &>> UInt64(42 &- 15 &* probe)) & (counterCount &- 1)
    }
}
