public import Keyspace

/// The limits of a store, from the options. Each shard has a copy.
public struct StoreLimits {
    /// The most work in a user's transaction. At 256 bytes a microsecond, this bounds its journal too.
    public static var effortUsMax: Int { 500_000 }

    public var valueBytesMax = 8 << 20
    /// The most text that a RESP command copies into its reply in one step. Writing to new memory
    /// takes about a millisecond for each MiB. The admin has no such limit.
    public var replyBytesMax = 64 << 20
    public var memoryBytesMax = 0
    /// The only limit that changes while the shard runs.
    public var evicts = false
    /// `--consistency strong`.
    public var isStrongByDefault = false
    public var quota: Quota?

    public init() {}
}
