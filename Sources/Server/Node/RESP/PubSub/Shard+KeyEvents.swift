import Cluster
import Keyspace
import Machine
import RedisCommands
import Safety
import Storage
import Synchronization
import Wire

/// Keyspace notifications: a message for each change, on channels that clients subscribe to.
extension Shard {
    /// Sets `notify-keyspace-events` and stores it for later restarts. False: the text has a letter
    /// that Redis does not know.
    mutating func setNotifiedEvents(_ text: String) -> Bool {
        guard let classes = KeyEventClasses(text) else { return false }
        store.shared.keyEvents.store(classes.rawValue, ordering: .relaxed)
        store(
            KeyEventClasses.storedName, StoredSetting.value(classes.text),
            in: ReservedTable.settings)
        return true
    }

    /// Passes the store's changed keys on to notifications, blocked clients and tracking. It follows
    /// each command, so that a later PUBLISH can't overtake the command's notifications.
    @inline(__always)
    mutating func announceChanges() {
        if store.hasChangedKeys { announceChangedKeys() }
    }

    @inline(never)
    private mutating func announceChangedKeys() {
        let start = Clock.ticks()
        defer { chargeNobody(since: start) }
        while let changed = store.nextChangedKey() {
            switch changed.reason {
            case .event(let event): notify(event, changed)
            case .filled: noteForWaiting(changed)
            case .changed(let writer): invalidate(changed, writer: writer)
            case .hooked: forwardHookedLater()
            case .overflow:
                if store.hooked.isAnnounced { forwardHookedLater() }
                log.warn("too many keys changed at once", ("hint", "notifications were dropped"))
                resp.waiting.noteAll()
                if store.hasTrackers { resp.invalidated = .everything }
            }
        }
    }

    private mutating func notify(_ event: KeyEvent, _ changed: ChangedKey) {
        guard let database = store.selectArgument(of: changed.table) else { return }
        if store.mapView != nil {
            let place = store.place(of: changed.key.bytes, in: changed.table)
            guard place == .here else { return }
        }
        let name = Array(event.rawValue.utf8)
        var context = RESPContext(table: changed.table)
        context.caller = Caller(changed.owner)
        context.step = .keyEvent
        let chosen = store.keyEvents
        if chosen.contains(.keyspace) {
            announce(Array("__keyspace@\(database)__:".utf8) + changed.key, name, context)
        }
        if chosen.contains(.keyevent) {
            announce(Array("__keyevent@\(database)__:".utf8) + name, changed.key, context)
        }
    }

    /// Delivers a message to the subscribers of all shards. The other shards send no reply: nobody
    /// needs the number of receivers.
    private mutating func announce(
        _ channel: [UInt8], _ message: [UInt8], _ context: RESPContext
    ) {
        guard let facts = resp.facts(of: .publish) else { return }
        PackedCommand([Array("publish".utf8), channel, message]).withWords { words in
            for shard in 0..<nodeState.shardCount where shard != number {
                post(facts, words, context, to: shard, ticket: 0)
            }
            deliverKeyEvent(words, context)
        }
    }
}
