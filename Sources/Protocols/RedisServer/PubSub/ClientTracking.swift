import Buffers
import Storage

/// The options that a client gave to CLIENT TRACKING.
struct TrackingOptions {
    enum Mode { case reads, optIn, optOut, broadcast }

    /// The size limit for all prefixes of one connection together.
    static let prefixBytesMax = 4096
    /// Memory for a prefix besides its bytes.
    private static let prefixOwnBytes = 64

    var mode = Mode.reads
    var hasNoLoop = false
    /// The client is notified only of keys with one of these prefixes; empty: of all keys.
    var prefixes: [[UInt8]] = []
    /// The id of the connection that gets the notifications; 0: the client's own.
    var redirect: UInt64 = 0

    var bytes: Int { prefixes.reduce(0) { $0 + $1.count + Self.prefixOwnBytes } }
}

/// The keys that one client may have cached.
///
/// A server may always invalidate more than a client has read. So where the node cannot remember
/// another key, it notifies the client of all keys instead.
final class ClientTracking {
    /// A larger set would block the shard for milliseconds when it grows.
    static let keysMax = 65_536
    /// Client memory for a key: its hash, and free slots of the set.
    private static let keyBytes = 24

    private(set) var options = TrackingOptions()
    /// CLIENT CACHING has made an exception for the next command or transaction.
    var hasCachingOverride = false
    /// The connection that `options.redirect` names is gone.
    var isRedirectBroken = false
    private(set) var tracksAllKeys = false
    /// Hashes of the keys that the client has read since their last notification.
    private var readKeyHashes: Set<UInt64> = []
    /// The most keys that `readKeyHashes` has had. A set keeps its memory when keys leave.
    private var countedKeys = 0
    private let held: HeldBytes

    init(heldBy held: HeldBytes) { self.held = held }

    var mayHaveCached: Bool { tracksAllKeys || !readKeyHashes.isEmpty }

    /// Whether the client caches the reply to its next command.
    var cachesNext: Bool { (options.mode == .optIn) == hasCachingOverride }

    /// Replaces the options. The new ones must include the earlier prefixes. False: client memory
    /// is full.
    func apply(_ options: TrackingOptions) -> Bool {
        let more = options.bytes - self.options.bytes
        guard more == 0 || held.tryGrow(by: more) else { return false }
        self.options = options
        hasCachingOverride = false
        isRedirectBroken = false
        if options.mode == .broadcast { trackAllKeys() }
        return true
    }

    func trackKey(hash: UInt64) {
        guard !tracksAllKeys, readKeyHashes.insert(hash).inserted, readKeyHashes.count > countedKeys
        else { return }
        guard readKeyHashes.count <= Self.keysMax, held.tryGrow(by: Self.keyBytes) else {
            return trackAllKeys()
        }
        countedKeys += 1
    }

    func isTracking(_ key: [UInt8], hash: UInt64) -> Bool {
        guard tracksAllKeys else { return readKeyHashes.contains(hash) }
        return options.prefixes.isEmpty || options.prefixes.contains { key.starts(with: $0) }
    }

    func trackAllKeys() {
        tracksAllKeys = true
        clearTrackedKeyHashes()
    }

    func untrackKey(hash: UInt64) { readKeyHashes.remove(hash) }

    func clearTrackedKeyHashes() {
        readKeyHashes = []
        held.shrink(by: countedKeys * Self.keyBytes)
        countedKeys = 0
    }
}

/// The shard, slot and user of a RESP connection.
struct ClientLocation {
    let shard: Int
    let connection: UInt32
    let user: RecordOwner
}
