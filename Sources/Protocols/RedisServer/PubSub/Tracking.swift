import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// CLIENT TRACKING: clients that cache what they read are notified when it changes.
///
/// Every shard learns of every changed key, and the shard of a connection remembers which keys
/// that client has read. The notification leaves at the end of the turn, after all replies made
/// before the change.
enum Tracking {
    static func recordChange(
        _ changed: ChangedKey, writer: UInt64, in redis: inout RESPState, _ store: inout Store
    ) {
        guard Databases.mayBeCached(changed.table, in: &store, redis.shared) else { return }
        redis.trackers.record(
            InvalidatedKeys.Entry(
                key: changed.key, hash: InvalidatedKeys.hash(changed.key.bytes, in: store),
                table: changed.table, owner: changed.owner, writer: writer))
    }

    /// Remembers the keys that a command or a transaction is about to read.
    static func trackReads(
        of session: borrowing RESPSession, metadata: CommandMetadata, arguments: RESPArguments,
        in store: borrowing Store
    ) {
        guard let tracking = session.tracking, metadata.command != .client,
            metadata.command != .multi
        else { return }
        if let queue = session.multi.queue, metadata.command != .discard {
            guard metadata.command == .exec else { return }
            // CLIENT CACHING may be one of the queued commands.
            let mayCache = queue.entries.contains { $0.metadata.command == .client }
            for index in queue.entries.indices where mayCache || tracking.cachesNext {
                queue.withArguments(at: index) {
                    tracking.trackKeys(queue.entries[index].metadata, $0, in: store)
                }
            }
        } else if tracking.cachesNext {
            tracking.trackKeys(metadata, arguments, in: store)
        }
        tracking.overrideCaching(false)
    }

    /// Hands a proxied session's notification on to its client. nil stands for all keys.
    static func forwardInvalidation(
        _ notification: [UInt8]?, to connection: Connection, on shard: inout Shard
    ) {
        guard let session = connection.resp else { return }
        let keys = InvalidatedKeys(notification ?? [], for: shard[.redis].sessions[session].context)
        keys.send(to: connection, session, on: &shard)
    }

    // MARK: Commands

    static func handleClientTracking(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        paidBy tenant: Tenant, in redis: inout RESPState, _ store: inout Store
    ) {
        let isOn = arguments[2].equalsOption("on")
        guard isOn || arguments[2].equalsOption("off") else {
            return redis.out.writeError(RedisError.syntax)
        }
        let user = redis.sessions[session].context.caller.principal
        let shared = redis.sharedState
        // A client must not send anything to other users.
        let parsed = TrackingOptions.parse(arguments, into: &redis.out) {
            shared.value.location(ofClient: $0)?.user == user
        }
        guard var options = parsed else { return }
        guard isOn else {
            stopTracking(connection, session, in: &redis, store)
            return redis.out.writeOK()
        }
        let before = redis.sessions[session].tracking
        if let refusal = options.succeed(before?.options) { return redis.out.writeError(refusal) }
        let tracking =
            before
            ?? ClientTracking(
                heldBy: HeldBytes(countedIn: store.replyMemory.client, keptBy: tenant))
        store.replyMemory.dropUnusedTexts(for: options.bytes)
        guard tracking.apply(options) else {
            store.replyMemory.signalMemoryPressure()
            return redis.out.writeError(RedisError.outOfClientMemory)
        }
        if before == nil {
            // Tracking was off when EXEC began, so the transaction's reads were not remembered.
            if redis.sessions[session].info.lastCommand == .exec { tracking.trackAllKeys() }
            redis.sessions[session].startTracking(tracking)
            redis.trackers.add(connection.number)
            redis.shared.countTrackers(1, in: store.shared.trackers)
        }
        redis.out.writeOK()
    }

    static func stopTracking(
        _ connection: Connection, _ session: RESPSessionID, in redis: inout RESPState,
        _ store: borrowing Store
    ) {
        guard redis.sessions[session].stopTracking() else { return }
        redis.trackers.remove(connection.number)
        redis.shared.countTrackers(-1, in: store.shared.trackers)
    }

    /// CLIENT CACHING says whether the next command's reads are tracked.
    static func handleClientCaching(
        _ tracking: ClientTracking?, _ arguments: RESPArguments, isInTransaction: Bool,
        into out: inout RESPWriter
    ) {
        let mode = tracking?.options.mode
        guard mode == .optIn || mode == .optOut else {
            return out.writeError(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
            )
        }
        if arguments[2].equalsOption(mode == .optIn ? "yes" : "no") {
            // Inside a transaction, the override must not carry over to the command after EXEC.
            tracking?.overrideCaching(!isInTransaction)
            out.writeOK()
        } else if arguments[2].equalsOption("yes") {
            out.writeError(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
        } else if arguments[2].equalsOption("no") {
            out.writeError(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
        } else {
            out.writeError(RedisError.syntax)
        }
    }

    static func writeTrackingInfo(_ tracking: ClientTracking?, into out: inout RESPWriter) {
        var flags: [String] = [tracking == nil ? "off" : "on"]
        switch tracking?.options.mode {
        case .broadcast: flags.append("bcast")
        case .optIn: flags.append("optin")
        case .optOut: flags.append("optout")
        case .reads, nil: break
        }
        if let tracking, tracking.hasCachingOverride {
            flags.append(tracking.cachesNext ? "caching-yes" : "caching-no")
        }
        if tracking?.options.hasNoLoop == true { flags.append("noloop") }
        if tracking?.isRedirectBroken == true { flags.append("broken_redirect") }
        out.beginMap(3)
        out.writeBulk("flags")
        out.beginSet(flags.count)
        for flag in flags { out.writeBulk(flag) }
        out.writeBulk("redirect")
        out.writeInteger(tracking.map { Int64($0.options.redirect) } ?? -1)
        out.writeBulk("prefixes")
        let prefixes = tracking?.options.prefixes ?? []
        out.beginArray(prefixes.count)
        for prefix in prefixes { out.writeBulk(prefix) }
    }
}

/// The clients of a shard that use tracking, and the keys that have changed in this turn.
struct Trackers {
    private(set) var connections: Set<UInt32> = []
    /// Collected only while some client of the node uses tracking.
    private var changed = InvalidatedKeys()
    /// The changes of all shards that this turn has yet to report. Reading the mail only
    /// collects them, because otherwise requests would wait behind them in a mailbox.
    private var received: [InvalidatedKeys] = []

    mutating func add(_ connection: UInt32) { connections.insert(connection) }

    mutating func remove(_ connection: UInt32) { connections.remove(connection) }

    mutating func record(_ change: InvalidatedKeys.Entry) { changed.append(change) }

    mutating func recordAllChanged() { changed = .everything }

    @inline(__always)
    mutating func takeChangedKeys() -> InvalidatedKeys? {
        changed.isEmpty ? nil : exchange(&changed, with: InvalidatedKeys())
    }

    mutating func receive(_ keys: InvalidatedKeys) {
        if !connections.isEmpty { received.append(keys) }
    }

    @inline(__always)
    mutating func takeReceivedKeys() -> [InvalidatedKeys]? {
        received.isEmpty ? nil : exchange(&received, with: [])
    }
}
