import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Keyspace notifications: a message for each change, on channels that clients subscribe to.
enum KeyEvents {
    /// Sets `notify-keyspace-events` and stores it for later restarts. False: the text has a letter
    /// that Redis does not know.
    static func setNotifiedEvents(_ text: String, on shard: inout Shard) -> Bool {
        guard let classes = KeyEventClasses(text) else { return false }
        shard.store.shared.keyEvents.store(classes.rawValue, ordering: .relaxed)
        shard.putInternalRecord(
            key: KeyEventClasses.storedName, value: StoredSetting.encode(classes.text),
            in: ReservedTable.settings)
        return true
    }

    static func notify(_ event: KeyEvent, _ changed: ChangedKey, on shard: inout Shard) {
        guard let database = shard.store.selectArgument(of: changed.table) else { return }
        if shard.store.mapView != nil {
            let place = shard.store.location(of: changed.key.bytes, in: changed.table)
            guard place == .here else { return }
        }
        let name = Array(event.rawValue.utf8)
        var context = RESPContext(table: changed.table)
        context.caller = Caller(changed.owner)
        context.step = .keyEvent
        let chosen = shard.store.keyEvents
        if chosen.contains(.keyspace) {
            announce(
                Array("__keyspace@\(database)__:".utf8) + changed.key, name, context, on: &shard)
        }
        if chosen.contains(.keyevent) {
            announce(
                Array("__keyevent@\(database)__:".utf8) + name, changed.key, context, on: &shard)
        }
    }

    /// Delivers a message to the subscribers of all shards. The other shards send no reply: nobody
    /// needs the number of receivers.
    private static func announce(
        _ channel: [UInt8], _ message: [UInt8], _ context: RESPContext, on shard: inout Shard
    ) {
        guard let facts = shard[.redis].facts(of: .publish) else { return }
        PackedCommand([Array("publish".utf8), channel, message]).withWords { words in
            for other in 0..<shard.shardCount where other != shard.shardIndex {
                CommandMail.post(facts, words, context, to: other, ticket: 0, on: &shard)
            }
            PubSub.deliverKeyEvent(words, context, on: &shard)
        }
    }
}
