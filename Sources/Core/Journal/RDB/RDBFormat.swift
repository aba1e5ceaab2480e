/// One key of an RDB file, with the parts that this store supports.
public struct RDBEntry: Equatable, Sendable {
    /// The number of the key's Redis database.
    public var database: UInt64
    public var key: [UInt8]
    public var value: RDBValue
    /// When the key expires, in milliseconds since 1970; nil is never.
    public var expiresAtMs: Int64?

    public init(database: UInt64, key: [UInt8], value: RDBValue, expiresAtMs: Int64? = nil) {
        self.database = database
        self.key = key
        self.value = value
        self.expiresAtMs = expiresAtMs
    }
}

public enum RDBValue: Equatable, Sendable {
    case string([UInt8])
    case list([[UInt8]])
    case set([[UInt8]])
    /// Fields and values alternate. If any field expires, `expiriesMs` has the time for each; 0 is
    /// never.
    case hash([[UInt8]], expiriesMs: [Int64] = [])
    case sortedSet([RDBScored])
    case stream(RDBStream)
}

/// Which server's format to write. The two differ in hashes whose fields expire, and neither reads
/// the other's.
public enum RDBDialect: Sendable { case redis, valkey }

/// A member of a sorted set.
public struct RDBScored: Equatable, Sendable {
    public var member: [UInt8]
    public var score: Double

    public init(_ member: [UInt8], _ score: Double) {
        self.member = member
        self.score = score
    }
}

/// Why reading cannot continue: a short reason, and the offset where the damage was detected.
public struct RDBDamage: Error, Equatable, Sendable, CustomStringConvertible {
    public var offset: UInt64
    public var what: String

    init(_ offset: UInt64, _ what: String) {
        self.offset = offset
        self.what = what
    }

    public var description: String { "byte \(offset): \(what)" }
}

/// Size limits of a reader. Longer keys and values are skipped and counted, since another server's
/// file may well contain them.
public struct RDBLimits: Sendable {
    /// The limit for a string, or for all elements of a list including their overhead.
    public var valueBytesMax: Int
    public var keyBytesMax: Int

    /// The limit for all entries of a stream. `valueBytesMax` bounds each of them.
    public var streamBytesMax: Int

    public init(valueBytesMax: Int, keyBytesMax: Int, streamBytesMax: Int? = nil) {
        self.streamBytesMax = streamBytesMax ?? valueBytesMax
        self.valueBytesMax = valueBytesMax
        self.keyBytesMax = keyBytesMax
    }

    /// The overhead counted per element, since even empty strings take memory.
    static let elementCostBytes = 8
    /// The limit on the total size of all function libraries.
    public static let librariesBytesMax = 16 << 20
}

/// Counts of the items read so far.
public struct RDBTotals: Equatable, Sendable {
    public var strings = 0
    public var lists = 0
    public var sets = 0
    public var hashes = 0
    public var sortedSets = 0
    public var streams = 0
    public var functions = 0
    /// Skipped because this store has no such type.
    public var otherHashes = 0
    public var modules = 0
    /// Skipped because they are longer than the limits.
    public var longValues = 0
    public var longKeys = 0
    /// Skipped because their key is empty, which this store does not allow.
    public var emptyKeys = 0
    /// Skipped, as in Redis: a list, a set or a hash without elements does not exist.
    public var emptyLists = 0

    public init() {}

    public var kept: Int { strings + lists + sets + hashes + sortedSets + streams }

    public var skippedCount: Int { skippedByReason.reduce(0) { $0 + $1.count } }

    private var skippedByReason: [(count: Int, one: String, many: String)] {
        [
            (otherHashes, "hash in the format of Redis 2.4", "hashes in the format of Redis 2.4"),
            (modules, "module's value", "modules' values"),
            (longValues, "value that is too long", "values that are too long"),
            (longKeys, "key that is too long", "keys that are too long"),
            (emptyKeys, "empty key", "empty keys"), (emptyLists, "empty list", "empty lists"),
        ]
    }

    /// A summary of the skipped items, such as `2 empty keys, 1 empty list`; nil if there are none.
    public var warning: String? {
        let parts = skippedByReason.filter { $0.count > 0 }.map { count, one, many in
            "\(count) \(count == 1 ? one : many)"
        }
        return parts.isEmpty ? nil : parts.joined(separator: ", ")
    }
}

/// The format's constants, from rdb.h of Redis 7 and 8.
enum RDBFormat {
    static let magic = Array("REDIS".utf8)
    static let valkeyMagic = Array("VALKEY".utf8)
    /// Valkey has its own format versions since Valkey 9, which writes 80. Version 81 adds a type,
    /// which the reader rejects when it meets one.
    static let valkeyVersions = 80...81
    /// Redis 7.4 and 8 write 12; the reader supports its additions to version 11.
    static let versionReadMax = 12
    /// Redis 7.0 reads versions up to 10. Only hashes with expiring fields need a later format, and
    /// Redis 7.4 accepts those in a file of any version.
    static let versionWritten = 10
    /// Files before version 5 end without a checksum.
    static let versionWithChecksum = 5
    /// The nine bytes with which a file of this version begins.
    static func header(_ version: Int) -> [UInt8] {
        let name = valkeyVersions.contains(version) ? valkeyMagic : magic
        return name + String(10_000 + version).utf8.suffix(headerCount - name.count)
    }
    static let headerCount = 9
    static let checksumCount = 8

    enum Opcode {
        static let slotInfo: UInt8 = 244
        static let function2: UInt8 = 245
        static let moduleAux: UInt8 = 247
        static let idle: UInt8 = 248
        static let frequency: UInt8 = 249
        static let aux: UInt8 = 250
        static let resize: UInt8 = 251
        static let expiresAtMs: UInt8 = 252
        static let expiresAtSeconds: UInt8 = 253
        static let select: UInt8 = 254
        static let end: UInt8 = 255
    }

    /// The types that are written.
    enum Kind {
        static let string: UInt8 = 0
        static let list: UInt8 = 18
        static let set: UInt8 = 2
        static let hash: UInt8 = 4
        static let sortedSet: UInt8 = 5
        static let stream: UInt8 = 19
        static let expiringHash: UInt8 = 24
        static let expiringHashOfValkey: UInt8 = 22
    }

    /// How a node of a quicklist holds its elements.
    enum Container {
        static let plain: UInt64 = 1
        static let packed: UInt64 = 2
    }
}
