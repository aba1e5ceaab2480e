import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Keys whose values have changed, on their way to the clients that may have cached them.
struct InvalidatedKeys {
    struct Entry {
        let key: [UInt8]
        let hash: UInt64
        let table: TableNumber
        let owner: RecordOwner
        /// The id of the connection that changed the key; 0: none.
        let writer: UInt64

        /// A client that may not read a record must not learn that it changed.
        func isVisible(to caller: Caller, in store: inout Store) -> Bool {
            unsafe store.readAccess(to: table, for: caller).permits(key.bytes, ownedBy: owner)
        }
    }

    /// Above this many keys, clients get one invalidation for all keys.
    private static let keysMax = 256
    /// The processor time for one turn's notifications. It grows with the clients, their prefixes
    /// and the keys, and a user chooses all three.
    private static let notifyingNsMax: UInt64 = 10_000_000
    static var everything: Self { Self(isAll: true) }

    private(set) var entries: [Entry] = []
    /// Clients must invalidate their whole cache.
    private(set) var isAll = false

    init(_ entries: [Entry] = [], isAll: Bool = false) {
        self.entries = entries
        self.isAll = isAll
    }

    /// The keys of a notification that another node has written for a client.
    init(_ notification: [UInt8], for client: RESPContext) {
        var parser = RESPReplyParser()
        parser.feed(notification)
        guard case .reply(.push(let parts)) = parser.nextReply(),
            case .array(let names)? = parts.last
        else {
            isAll = true
            return
        }
        let owner = client.caller.principal
        for case .bulk(let key) in names {
            entries.append(Entry(key: key, hash: 0, table: client.table, owner: owner, writer: 0))
        }
    }

    var isEmpty: Bool { entries.isEmpty && !isAll }

    /// A notification names no database, so equal keys of all databases count as one.
    static func hash(_ key: RawSpan, in store: borrowing Store) -> UInt64 {
        store.keyspace.hasher.hash(0, key)
    }

    mutating func append(_ entry: Entry) {
        if entries.count == Self.keysMax { self = .everything }
        if !isAll { entries.append(entry) }
    }

    /// Hands the keys to all shards, which notify their clients at the end of their turns.
    @inline(never)
    func broadcast(on shard: inout Shard) {
        let box = InvalidatedBox(self)
        for other in 0..<shard.shardCount where other != shard.shardIndex {
            shard.postMessage(Message.Invalidated(box), to: other)
        }
        shard[.redis].trackers.receive(self)
    }

    /// Notifies the clients of this shard of all that has changed on any shard since the last turn.
    /// If that takes too long, they drop their whole caches instead, so no work is left over.
    @inline(never)
    static func notifyTrackers(of batches: [Self], on shard: inout Shard) {
        let endNs = Clock.monotonicNs() + notifyingNsMax
        // This clock is slower to read, but a descheduled thread must not empty the caches.
        let processorEndNs = Clock.threadCPUTimeNs() + notifyingNsMax
        for keys in batches {
            for number in shard[.redis].trackers.connections {
                if Clock.monotonicNs() > endNs, Clock.threadCPUTimeNs() > processorEndNs {
                    return notifyTrackersOfAllKeys(on: &shard)
                }
                keys.notifyTracker(shard.transport.connection(number), on: &shard)
            }
        }
    }

    /// Makes the clients of this shard drop their whole caches.
    static func notifyTrackersOfAllKeys(on shard: inout Shard) {
        for number in shard[.redis].trackers.connections {
            everything.notifyTracker(shard.transport.connection(number), on: &shard)
        }
    }

    private func notifyTracker(_ connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        let context = shard[.redis].sessions[session].context
        let isReading =
            connection.input.count > 0
            || !connection.flags.isDisjoint(with: [.defersReplies, .awaitsReply])
        let keys = shard[.redis].sessions[session].tracking?.takeNotification(
            of: self, for: context, isReading: isReading, in: &shard.store)
        keys?.send(to: connection, session, on: &shard)
    }

    /// Notifies one client, or the connection that it redirects to.
    func send(to connection: Connection, _ session: RESPSessionID, on shard: inout Shard) {
        guard let tracking = shard[.redis].sessions[session].tracking else { return }
        let context = shard[.redis].sessions[session].context
        let id = tracking.options.redirect
        if id == 0 {
            // A RESP2 client could not tell the notification from a reply.
            guard context.version == 3 || shard[.redis].sessions[session].isProxied else { return }
            return PubSub.push(to: connection, on: &shard) {
                $0.version = 3
                write(into: &$0)
            }
        }
        // A client must not send anything to other users.
        guard let location = shard[.redis].shared.location(ofClient: id),
            location.user == context.caller.principal
        else {
            tracking.redirectDidBreak()
            guard context.version == 3 else { return }
            return PubSub.push(to: connection, on: &shard) { out in
                out.beginPush(2)
                out.writeBulk("tracking-redir-broken")
                out.writeInteger(Int64(id))
            }
        }
        let held = shard.makeMemoryReservation(for: context.caller)
        let keys = held.tryGrow(by: entries.count * MemoryLayout<Entry>.stride) ? self : .everything
        if location.shard == shard.shardIndex {
            return keys.deliver(toClient: id, at: location, on: &shard)
        }
        let box = InvalidatedBox(keys, redirectedTo: (id, location, held))
        shard.postMessage(Message.Invalidated(box), to: location.shard)
    }

    fileprivate func deliver(
        toClient id: UInt64, at location: ClientLocation, on shard: inout Shard
    ) {
        let connection = shard.transport.connection(location.connection)
        // The connection may have closed or changed its user while the keys were in the mailbox.
        guard let session = shard[.redis].sessions.session(of: connection, withClientID: id) else {
            return
        }
        let context = shard[.redis].sessions[session].context
        guard context.caller.principal == location.user,
            context.version == 3 || shard[.redis].sessions[session].isSubscribed
        else { return }
        // The receiver may have a weaker credential than the client that read the keys.
        let isVisible = entries.allSatisfy { $0.isVisible(to: context.caller, in: &shard.store) }
        PubSub.push(to: connection, on: &shard) {
            (isVisible ? self : .everything).write(into: &$0)
        }
    }

    private func write(into out: inout RESPWriter) {
        if out.version == 3 {
            out.beginPush(2)
            out.writeBulk("invalidate")
        } else {
            out.beginPush(3)
            out.writeBulk("message")
            out.writeBulk("__redis__:invalidate")
        }
        if isAll { return out.writeNull() }
        out.beginArray(entries.count)
        for entry in entries { out.writeBulk(entry.key) }
    }
}

extension Message {
    /// Tells another shard which keys have changed, while any client uses tracking.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct Invalidated: MessageHead {
        static var kind: Kind { .invalidated }
        let kind = Self.kind
        /// Retained for the receiver.
        private let box: Unmanaged<InvalidatedBox>

        fileprivate init(_ box: InvalidatedBox) { unsafe self.box = .passRetained(box) }

        func receive(on shard: inout Shard) {
            let box = unsafe box.takeRetainedValue()
            guard let (id, location, _) = box.receiver else {
                return shard[.redis].trackers.receive(box.keys)
            }
            box.keys.deliver(toClient: id, at: location, on: &shard)
        }
    }
}

final class InvalidatedBox {
    /// Redirected keys count as client memory, because each tracking client has its own list.
    typealias Receiver = (id: UInt64, location: ClientLocation, held: HeldBytes)

    let keys: InvalidatedKeys
    /// nil: the keys go to every client that tracks them.
    let receiver: Receiver?

    init(_ keys: InvalidatedKeys, redirectedTo receiver: Receiver? = nil) {
        self.keys = keys
        self.receiver = receiver
    }
}
