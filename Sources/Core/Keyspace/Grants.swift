internal import Glibc
import Safety

/// The topics that a credential names, packed so that a check reads a few words and allocates nothing.
///
/// A topic is `table/key`, or a prefix of that followed by `*`: `devices/lamp` is one key,
/// `rooms/7/*` are all keys of `rooms` that begin with `7/`, `*` is everything. A star anywhere
/// else is a character like any other: keys may contain it. In the space of one user a topic is the
/// key alone, because its table has no visible name. The functions below then get an empty table
/// name.
public struct Grants: Equatable, Hashable, Sendable {
    /// The access that a topic grants.
    public enum Use: UInt8, Sendable, BitwiseCopyable { case read = 1, write = 2 }

    /// Two bytes for the length of the text, one for the use, one for whether it is a prefix; then
    /// the text.
    public private(set) var bytes: [UInt8] = []

    public init() {}

    /// Takes the `bytes` of another list.
    public init(packed: [UInt8]) { bytes = packed }

    public mutating func add(_ topic: [UInt8], for use: Use) {
        let isBeginning = topic.last == UInt8(ascii: "*")
        let count = topic.count - (isBeginning ? 1 : 0)
        invariant(count <= Int(UInt16.max), "a topic that was not held to its bound")
        bytes.append(UInt8(truncatingIfNeeded: count))
        bytes.append(UInt8(truncatingIfNeeded: count >> 8))
        bytes.append(use.rawValue)
        bytes.append(isBeginning ? 1 : 0)
        bytes.append(contentsOf: topic.prefix(count))
    }

    public func hasTopic(for use: Use) -> Bool {
        unsafe bytes.withUnsafeBytes { unsafe Self.contains($0, use) { _, _ in true } }
    }

    /// The topics as they were added.
    public func topics(for use: Use) -> [[UInt8]] {
        var topics: [[UInt8]] = []
        _ = unsafe bytes.withUnsafeBytes {
            unsafe Self.contains($0, use) { topic, isBeginning in
                unsafe topics.append(Array(topic) + (isBeginning ? "*" : "").utf8)
                return false
            }
        }
        return topics
    }

    /// Whether one of the topics in `packed` is this key, or a prefix of it.
    public static func name(
        _ packed: UnsafeRawBufferPointer, _ use: Use, table: UnsafeRawBufferPointer,
        key: UnsafeRawBufferPointer
    ) -> Bool {
        unsafe contains(packed, use) { topic, isBeginning in
            let count = unsafe start(of: table) + key.count
            guard topic.count == count || isBeginning && topic.count < count else { return false }
            return unsafe isCommon(topic, table, key)
        }
    }

    /// Whether any topic could match a key of the table that starts with `prefix`. If so, the
    /// client may list or subscribe to that range, and receives only the keys that its topics name.
    public static func touch(
        _ packed: UnsafeRawBufferPointer, _ use: Use, table: UnsafeRawBufferPointer,
        prefix: UnsafeRawBufferPointer
    ) -> Bool {
        unsafe contains(packed, use) { topic, isBeginning in
            let count = unsafe start(of: table) + prefix.count
            guard isBeginning || topic.count >= count else { return false }
            return unsafe isCommon(topic, table, prefix)
        }
    }

    @inline(__always)
    private static func contains(
        _ packed: UnsafeRawBufferPointer, _ use: Use,
        _ matches: (_ topic: UnsafeRawBufferPointer, _ isBeginning: Bool) -> Bool
    ) -> Bool {
        var at = 0
        while at < packed.count {
            let count = unsafe Int(packed[at]) | Int(packed[at + 1]) << 8
            let start = at + 4
            if unsafe packed[at + 2] == use.rawValue,
                unsafe matches(
                    UnsafeRawBufferPointer(rebasing: packed[start..<start + count]),
                    packed[at + 3] == 1)
            {
                return true
            }
            at = start + count
        }
        return false
    }

    /// Where the key begins in a topic.
    private static func start(of table: UnsafeRawBufferPointer) -> Int {
        table.count == 0 ? 0 : table.count + 1
    }

    /// Whether the topic and `table/key` are equal up to the length of the shorter one.
    @inline(__always)
    private static func isCommon(
        _ topic: UnsafeRawBufferPointer, _ table: UnsafeRawBufferPointer,
        _ key: UnsafeRawBufferPointer
    ) -> Bool {
        guard topic.count > 0, let start = topic.baseAddress else { return true }
        guard table.count > 0, let name = table.baseAddress else {
            guard key.count > 0, let word = key.baseAddress else { return true }
            return unsafe memcmp(start, word, min(topic.count, key.count)) == 0
        }
        guard unsafe memcmp(start, name, min(topic.count, table.count)) == 0 else { return false }
        guard topic.count > table.count else { return true }
        guard unsafe topic[table.count] == UInt8(ascii: "/") else { return false }
        let rest = min(topic.count - table.count - 1, key.count)
        guard rest > 0, let word = key.baseAddress else { return true }
        return unsafe memcmp(start + table.count + 1, word, rest) == 0
    }
}
