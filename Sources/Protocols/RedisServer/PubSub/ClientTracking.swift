import Buffers
import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// The options that a client gave to CLIENT TRACKING.
struct TrackingOptions {
    enum Mode { case reads, optIn, optOut, broadcast }

    /// The size limit for all prefixes of one connection together.
    private static let prefixBytesMax = 4096
    /// Memory for a prefix besides its bytes.
    private static let prefixOwnBytes = 64

    private(set) var mode = Mode.reads
    private(set) var hasNoLoop = false
    /// The client is notified only of keys with one of these prefixes; empty: of all keys.
    private(set) var prefixes: [[UInt8]] = []
    /// The id of the connection that gets the notifications; 0: the client's own.
    private(set) var redirect: UInt64 = 0

    var bytes: Int { prefixes.reduce(0) { $0 + $1.count + Self.prefixOwnBytes } }

    /// Parses the options after ON or OFF. nil: they are invalid, and the error has been written.
    static func parse(
        _ arguments: RESPArguments, into out: inout RESPWriter, mayRedirect: (UInt64) -> Bool
    ) -> TrackingOptions? {
        var tracking = TrackingOptions()
        var modes: [TrackingOptions.Mode] = []
        var index = 3
        while index < arguments.count {
            let argument = arguments[index]
            index += 1
            if argument.equalsOption("bcast") {
                modes.append(.broadcast)
            } else if argument.equalsOption("optin") {
                modes.append(.optIn)
            } else if argument.equalsOption("optout") {
                modes.append(.optOut)
            } else if argument.equalsOption("noloop") {
                tracking.hasNoLoop = true
            } else if argument.equalsOption("prefix"), index < arguments.count {
                tracking.prefixes.append(Array(arguments[index]))
                index += 1
            } else if argument.equalsOption("redirect"), index < arguments.count {
                guard let id = out.requireInteger(arguments[index]) else { return nil }
                guard id > 0, mayRedirect(UInt64(id)) else {
                    out.writeError("ERR The client ID you want redirect to does not exist")
                    return nil
                }
                tracking.redirect = UInt64(id)
                index += 1
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
        }
        if modes.contains(.optIn), modes.contains(.optOut) {
            out.writeError("ERR You can't specify both OPTIN mode and OPTOUT mode")
            return nil
        }
        if modes.contains(.broadcast), modes.contains(where: { $0 != .broadcast }) {
            out.writeError("ERR OPTIN and OPTOUT are not compatible with BCAST")
            return nil
        }
        tracking.mode = modes.first ?? .reads
        guard tracking.mode == .broadcast || tracking.prefixes.isEmpty else {
            out.writeError("ERR PREFIX option requires BCAST mode to be enabled")
            return nil
        }
        if tracking.mode == .broadcast, tracking.prefixes.isEmpty { tracking.prefixes = [[]] }
        return tracking
    }

    /// Adds the prefixes that were in force. Returns the error if the options can't follow those.
    mutating func succeed(_ earlier: TrackingOptions?) -> StaticString? {
        if let earlier {
            guard (earlier.mode == .broadcast) == (mode == .broadcast) else {
                return
                    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode."
            }
            let known = Set(earlier.prefixes)
            prefixes = earlier.prefixes + prefixes.filter { !known.contains($0) }
        }
        let isShort = prefixes.joined().count + prefixes.count <= Self.prefixBytesMax
        return isShort ? nil : "ERR The prefixes are too long"
    }
}

/// The keys that one client may have cached.
///
/// A server may always invalidate more than a client has read. So where the node cannot remember
/// another key, it notifies the client of all keys instead.
final class ClientTracking {
    /// A larger set would block the shard for milliseconds when it grows.
    private static let keysMax = 65_536
    /// Client memory for a key: its hash, and free slots of the set.
    private static let keyBytes = 24

    private(set) var options = TrackingOptions()
    /// CLIENT CACHING has made an exception for the next command or transaction.
    private(set) var hasCachingOverride = false
    /// The connection that `options.redirect` names is gone.
    private(set) var isRedirectBroken = false
    private var tracksAllKeys = false
    /// Hashes of the keys that the client has read since their last notification.
    private var readKeyHashes: Set<UInt64> = []
    /// The most keys that `readKeyHashes` has had. A set keeps its memory when keys leave.
    private var countedKeys = 0
    private let held: HeldBytes

    init(heldBy held: HeldBytes) { self.held = held }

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

    /// CLIENT CACHING makes an exception, and the next command or transaction ends it.
    func overrideCaching(_ isOn: Bool) { hasCachingOverride = isOn }

    func redirectDidBreak() { isRedirectBroken = true }

    /// Remembers the keys that a command is about to read.
    func trackKeys(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, in store: borrowing Store
    ) {
        // In a cluster a script may run in a draft on another shard, so track its declared keys.
        let reads =
            metadata.command.runsScript ? store.isInCluster : metadata.flags.contains(.readonly)
        guard reads, !tracksAllKeys else { return }
        guard arguments.count <= Self.keysMax else { return trackAllKeys() }
        for index in metadata.keyIndices(in: arguments) where arguments[index].count <= Key.bytesMax
        {
            trackKey(hash: InvalidatedKeys.hash(arguments[index], in: store))
        }
    }

    /// Returns the changes that the client must hear of, and forgets their keys. `isReading`: a
    /// tracked read may be in flight, and see the new value. Its key stays tracked, or the client
    /// would miss the next change.
    func takeNotification(
        of changed: InvalidatedKeys, for client: RESPContext, isReading: Bool, in store: inout Store
    ) -> InvalidatedKeys? {
        guard tracksAllKeys || !readKeyHashes.isEmpty else { return nil }
        if changed.isAll {
            if !isReading { clearTrackedKeyHashes() }
            return changed
        }
        var entries: [InvalidatedKeys.Entry] = []
        for entry in changed.entries where isTracking(entry.key, hash: entry.hash) {
            // The key stays tracked, because the client may cache what it has written.
            if options.hasNoLoop, entry.writer == client.client { continue }
            guard entry.isVisible(to: client.caller, in: &store) else { continue }
            entries.append(entry)
            if !isReading { readKeyHashes.remove(entry.hash) }
        }
        return entries.isEmpty ? nil : InvalidatedKeys(entries)
    }

    private func trackKey(hash: UInt64) {
        guard !tracksAllKeys, readKeyHashes.insert(hash).inserted, readKeyHashes.count > countedKeys
        else { return }
        guard readKeyHashes.count <= Self.keysMax, held.tryGrow(by: Self.keyBytes) else {
            return trackAllKeys()
        }
        countedKeys += 1
    }

    private func isTracking(_ key: [UInt8], hash: UInt64) -> Bool {
        guard tracksAllKeys else { return readKeyHashes.contains(hash) }
        return options.prefixes.isEmpty || options.prefixes.contains { key.starts(with: $0) }
    }

    func trackAllKeys() {
        tracksAllKeys = true
        clearTrackedKeyHashes()
    }

    private func clearTrackedKeyHashes() {
        readKeyHashes = []
        held.shrink(by: countedKeys * Self.keyBytes)
        countedKeys = 0
    }
}
