import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Keys whose values changed in one turn of a shard.
struct InvalidatedKeys {
    struct Entry {
        let key: [UInt8]
        let hash: UInt64
        let table: TableNumber
        let owner: RecordOwner
        /// The id of the connection that changed the key; 0: none.
        let writer: UInt64
    }

    /// Above this many keys, clients get one invalidation for all keys.
    static let keysMax = 256

    var entries: [Entry] = []
    /// Clients must invalidate their whole cache.
    private(set) var isAll = false
    /// The one connection that these keys are redirected to; nil: they go to every client that
    /// tracks them.
    var receiver: (id: UInt64, location: ClientLocation)? = nil

    var isEmpty: Bool { entries.isEmpty && !isAll }

    static let everything: InvalidatedKeys = {
        var all = InvalidatedKeys()
        all.isAll = true
        return all
    }()

    mutating func append(_ change: ChangedKey, hash: UInt64, writer: UInt64) {
        if isAll { return }
        if entries.count == Self.keysMax {
            isAll = true
            entries = []
        } else {
            entries.append(
                Entry(
                    key: change.key, hash: hash, table: change.table,
                    owner: change.owner, writer: writer))
        }
    }
}

extension Message {
    /// Tells every other shard which keys have changed, while any client uses tracking.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct Invalidated: MessageHead {
        static var kind: Kind { .invalidated }
        let kind = Self.kind
        /// Retained for the receiver.
        var keys: Unmanaged<InvalidatedBox>
    }
}

final class InvalidatedBox {
    let keys: InvalidatedKeys
    /// Counts redirected keys as client memory, because each tracking client has its own list of
    /// them.
    let held: HeldBytes?

    init(_ keys: InvalidatedKeys, heldBy held: HeldBytes? = nil) {
        self.keys = keys
        self.held = held
    }
}

/// CLIENT TRACKING: clients that cache what they read are notified when it changes.
///
/// Every shard learns of every changed key, and the shard of a connection remembers which keys
/// that client has read. The notification leaves at the end of the turn, after all replies made
/// before the change.
enum Tracking {
    static func queueInvalidation(_ changed: ChangedKey, writer: UInt64, on shard: inout Shard) {
        guard Databases.mayBeCached(changed.table, on: &shard) else { return }
        let hash = trackedHash(changed.key.bytes, on: shard)
        shard[.redis].invalidated.append(changed, hash: hash, writer: writer)
    }

    /// A notification names no database, so equal keys of all databases count as one.
    private static func trackedHash(_ key: RawSpan, on shard: borrowing Shard) -> UInt64 {
        shard.store.keyspace.hasher.hash(0, key)
    }

    // MARK: Reads

    /// Remembers the keys that a command or a transaction is about to read.
    static func trackReads(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        guard let tracking = shard[.redis].sessions[session].tracking, metadata.command != .client,
            metadata.command != .multi
        else { return }
        if let queue = shard[.redis].sessions[session].multi.queue, metadata.command != .discard {
            guard metadata.command == .exec else { return }
            // CLIENT CACHING may be one of the queued commands.
            let mayCache = queue.entries.contains { $0.metadata.command == .client }
            for index in queue.entries.indices where mayCache || tracking.cachesNext {
                queue.withArguments(at: index) {
                    trackKeys(queue.entries[index].metadata, $0, in: tracking, on: &shard)
                }
            }
        } else if tracking.cachesNext {
            trackKeys(metadata, arguments, in: tracking, on: &shard)
        }
        tracking.hasCachingOverride = false
    }

    /// Remembers the keys that a script's command reads. `ticket` identifies the connection.
    @inline(never)
    static func trackReads(
        ofScript ticket: UInt64, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        guard let session = shard.connection(ofTicket: ticket)?.resp,
            let tracking = shard[.redis].sessions[session].tracking
        else { return }
        trackKeys(metadata, arguments, in: tracking, on: &shard)
    }

    private static func trackKeys(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, in tracking: ClientTracking,
        on shard: inout Shard
    ) {
        // In a cluster a script may run in a draft on another shard, so track its declared keys.
        let reads =
            metadata.command.runsScript
            ? shard.store.isInCluster : metadata.flags.contains(.readonly)
        guard reads, !tracking.tracksAllKeys
        else { return }
        guard arguments.count <= ClientTracking.keysMax else { return tracking.trackAllKeys() }
        for index in metadata.keyIndices(in: arguments) where arguments[index].count <= Key.bytesMax
        {
            tracking.trackKey(hash: trackedHash(arguments[index], on: shard))
        }
    }

    // MARK: Notifications

    /// An admin has changed who may read what. A client may have cached that a key does not exist
    /// because it could not read the record, so this shard's clients must forget everything.
    static func invalidateAllKeys(on shard: inout Shard) {
        if shard.store.hasTrackers { notifyTrackingClients(.everything, on: &shard) }
    }

    /// Notifies the clients of all shards of the keys that changed in this turn.
    @inline(__always)
    static func flushInvalidations(on shard: inout Shard) {
        if !shard[.redis].invalidated.isEmpty { broadcastInvalidatedKeys(on: &shard) }
    }

    @inline(never)
    private static func broadcastInvalidatedKeys(on shard: inout Shard) {
        let keys = shard[.redis].invalidated
        shard[.redis].invalidated = InvalidatedKeys()
        let box = InvalidatedBox(keys)
        for other in 0..<shard.shardCount where other != shard.shardIndex {
            post(box, to: other, on: &shard)
        }
        notifyTrackingClients(keys, on: &shard)
    }

    private static func post(_ box: InvalidatedBox, to target: Int, on shard: inout Shard) {
        let message = unsafe Message.Invalidated(keys: .passRetained(box))
        shard.postMessage(message, to: target)
    }

    static func receiveInvalidatedKeys(_ message: MessageView, on shard: inout Shard) {
        let box = unsafe message.head(as: Message.Invalidated.self).keys
        let keys = unsafe box.takeRetainedValue().keys
        if keys.receiver == nil {
            notifyTrackingClients(keys, on: &shard)
        } else {
            deliverRedirectedInvalidation(keys, on: &shard)
        }
    }

    private static func notifyTrackingClients(_ invalidated: InvalidatedKeys, on shard: inout Shard)
    {
        let trackers = shard[.redis].trackers
        for index in trackers {
            let connection = shard.transport.connection(index)
            guard let session = connection.resp,
                let tracking = shard[.redis].sessions[session].tracking,
                tracking.mayHaveCached
            else { continue }
            let context = shard[.redis].sessions[session].context
            // A tracked read that is still in flight may see the new value. Keep tracking its key,
            // or the client would miss the next change.
            let isReading =
                connection.input.count > 0
                || !connection.flags.isDisjoint(with: [.defersReplies, .awaitsReply])
            var keys = invalidated
            keys.entries = []
            for entry in invalidated.entries where tracking.isTracking(entry.key, hash: entry.hash)
            {
                // The key stays tracked, because the client may cache what it has written.
                if tracking.options.hasNoLoop, entry.writer == context.client { continue }
                guard mayNotify(context.caller, of: entry, on: &shard) else { continue }
                keys.entries.append(entry)
                if !isReading { tracking.untrackKey(hash: entry.hash) }
            }
            if keys.isEmpty { continue }
            if keys.isAll, !isReading { tracking.clearTrackedKeyHashes() }
            sendInvalidation(to: connection, session: session, keys: keys, on: &shard)
        }
    }

    private static func sendInvalidation(
        to connection: Connection, session: RESPSessionID, keys: InvalidatedKeys,
        on shard: inout Shard
    ) {
        guard let tracking = shard[.redis].sessions[session].tracking else { return }
        let context = shard[.redis].sessions[session].context
        if tracking.options.redirect != 0 {
            redirectInvalidation(
                keys, of: connection, tracking: tracking, context: context, on: &shard)
        } else if context.version == 3 || shard[.redis].sessions[session].isProxied {
            // A RESP2 client could not tell the notification from a reply.
            PubSub.push(to: connection, on: &shard) {
                $0.version = 3
                writeInvalidation(keys, into: &$0)
            }
        }
    }

    /// Hands a proxied session's notification on to its client. nil stands for all keys.
    static func forwardInvalidation(
        _ notification: [UInt8]?, to connection: Connection, on shard: inout Shard
    ) {
        guard let session = connection.resp else { return }
        var parser = RESPReplyParser()
        parser.feed(notification ?? [])
        guard case .reply(.push(let parts)) = parser.nextReply(),
            case .array(let names)? = parts.last
        else {
            return sendInvalidation(to: connection, session: session, keys: .everything, on: &shard)
        }
        let context = shard[.redis].sessions[session].context
        var keys = InvalidatedKeys()
        for case .bulk(let key) in names {
            keys.entries.append(
                .init(
                    key: key, hash: 0, table: context.table, owner: context.caller.principal,
                    writer: 0))
        }
        sendInvalidation(to: connection, session: session, keys: keys, on: &shard)
    }

    /// A client that may not read a record must not learn that it changed.
    private static func mayNotify(
        _ caller: Caller, of entry: InvalidatedKeys.Entry, on shard: inout Shard
    ) -> Bool {
        unsafe shard.store.readAccess(to: entry.table, for: caller).permits(
            entry.key.bytes, ownedBy: entry.owner)
    }

    private static func writeInvalidation(_ keys: InvalidatedKeys, into out: inout RESPWriter) {
        if out.version == 3 {
            out.beginPush(2)
            out.writeBulk("invalidate")
        } else {
            out.beginPush(3)
            out.writeBulk("message")
            out.writeBulk("__redis__:invalidate")
        }
        if keys.isAll { return out.writeNull() }
        out.beginArray(keys.entries.count)
        for entry in keys.entries { out.writeBulk(entry.key) }
    }

    // MARK: REDIRECT

    /// Finds a connection of the same user. A client must not send anything to other users.
    private static func locateClient(
        _ id: UInt64, ownedBy caller: Caller, on shard: borrowing Shard
    )
        -> ClientLocation?
    {
        let location = shard[.redis].shared.clients.withLock { $0[id] }
        return location?.user == caller.principal ? location : nil
    }

    private static func redirectInvalidation(
        _ keys: InvalidatedKeys, of connection: Connection, tracking: ClientTracking,
        context: RESPContext, on shard: inout Shard
    ) {
        let id = tracking.options.redirect
        guard let location = locateClient(id, ownedBy: context.caller, on: shard) else {
            tracking.isRedirectBroken = true
            guard context.version == 3 else { return }
            return PubSub.push(to: connection, on: &shard) { out in
                out.beginPush(2)
                out.writeBulk("tracking-redir-broken")
                out.writeInteger(Int64(id))
            }
        }
        let held = shard.makeMemoryReservation(for: context.caller)
        let bytes = keys.entries.count * MemoryLayout<InvalidatedKeys.Entry>.stride
        var keys = held.tryGrow(by: bytes) ? keys : .everything
        keys.receiver = (id, location)
        if location.shard == shard.shardIndex {
            return deliverRedirectedInvalidation(keys, on: &shard)
        }
        post(InvalidatedBox(keys, heldBy: held), to: location.shard, on: &shard)
    }

    private static func deliverRedirectedInvalidation(
        _ keys: InvalidatedKeys, on shard: inout Shard
    ) {
        guard let (id, location) = keys.receiver else { return }
        let connection = shard.transport.connection(location.connection)
        // The connection may have closed or changed its user while the keys were in the mailbox.
        guard let session = Sessions.session(of: connection, withClientID: id, on: shard),
            shard[.redis].sessions[session].context.caller.principal == location.user,
            shard[.redis].sessions[session].context.version == 3
                || shard[.redis].sessions[session].isSubscribed
        else { return }
        // The receiver may have a weaker credential than the client that read the keys.
        let caller = shard[.redis].sessions[session].context.caller
        let keys =
            keys.entries.allSatisfy { mayNotify(caller, of: $0, on: &shard) } ? keys : .everything
        PubSub.push(to: connection, on: &shard) { writeInvalidation(keys, into: &$0) }
    }

    // MARK: Commands

    static func handleClientTracking(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let isOn = arguments[2].equalsOption("on")
        guard isOn || arguments[2].equalsOption("off") else {
            return out.writeError(RedisError.syntax)
        }
        let caller = shard[.redis].sessions[session].context.caller
        guard var options = parseTrackingOptions(arguments, caller: caller, into: &out, on: &shard)
        else { return }
        guard isOn else {
            stopTracking(connection, session, on: &shard)
            return out.writeOK()
        }
        let before = shard[.redis].sessions[session].tracking
        if let earlier = before?.options {
            guard (earlier.mode == .broadcast) == (options.mode == .broadcast) else {
                return out.writeError(
                    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode."
                )
            }
            let known = Set(earlier.prefixes)
            options.prefixes = earlier.prefixes + options.prefixes.filter { !known.contains($0) }
        }
        guard
            options.prefixes.joined().count + options.prefixes.count
                <= TrackingOptions.prefixBytesMax
        else { return out.writeError("ERR The prefixes are too long") }
        let tracking =
            before
            ?? ClientTracking(heldBy: Sessions.makeMemoryReservation(for: connection, on: &shard))
        shard.replyMemory.dropUnusedTexts(for: options.bytes)
        guard tracking.apply(options) else {
            shard.replyMemory.signalMemoryPressure()
            return out.writeError(RedisError.outOfClientMemory)
        }
        if before == nil {
            // Tracking was off when EXEC began, so the transaction's reads were not remembered.
            if shard[.redis].sessions[session].lastCommand == .exec { tracking.trackAllKeys() }
            shard[.redis].sessions[session].tracking = tracking
            shard[.redis].trackers.insert(connection.number)
            adjustTrackerCount(by: 1, on: shard)
        }
        out.writeOK()
    }

    static func stopTracking(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        guard shard[.redis].sessions[session].tracking != nil else { return }
        shard[.redis].sessions[session].tracking = nil
        shard[.redis].trackers.remove(connection.number)
        adjustTrackerCount(by: -1, on: shard)
    }

    /// The lock keeps the flag in step with the count when two shards change them at once.
    private static func adjustTrackerCount(by change: Int, on shard: borrowing Shard) {
        let shared = shard[.redis].sharedState
        shared.value.clients.withLock { _ in
            let count = shard.store.shared.trackers.add(change, ordering: .sequentiallyConsistent)
            shared.value.setHooks(.trackers, enabled: count.newValue > 0)
        }
    }

    /// Parses the options after ON or OFF. nil: they are invalid, and the error has been written.
    private static func parseTrackingOptions(
        _ arguments: RESPArguments, caller: Caller, into out: inout RESPWriter,
        on shard: inout Shard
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
                guard id > 0, locateClient(UInt64(id), ownedBy: caller, on: shard) != nil else {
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

    /// CLIENT CACHING says whether the next command's reads are tracked.
    static func handleClientCaching(
        _ session: RESPSessionID, _ arguments: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        let tracking = shard[.redis].sessions[session].tracking
        let mode = tracking?.options.mode
        guard mode == .optIn || mode == .optOut else {
            return out.writeError(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
            )
        }
        if arguments[2].equalsOption(mode == .optIn ? "yes" : "no") {
            // Inside a transaction, the override must not carry over to the command after EXEC.
            tracking?.hasCachingOverride = shard[.redis].sessions[session].lastCommand != .exec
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

    static func writeTrackingInfo(
        _ session: RESPSessionID, into out: inout RESPWriter, on shard: inout Shard
    ) {
        let tracking = shard[.redis].sessions[session].tracking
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
        out.writeInteger(shard[.redis].sessions[session].redirectID)
        out.writeBulk("prefixes")
        let prefixes = tracking?.options.prefixes ?? []
        out.beginArray(prefixes.count)
        for prefix in prefixes { out.writeBulk(prefix) }
    }
}
