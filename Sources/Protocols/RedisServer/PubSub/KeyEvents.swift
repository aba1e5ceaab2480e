import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Keyspace notifications: a message for each change, on channels that clients subscribe to.
enum KeyEvents {
    static func publishKeyEvent(_ event: KeyEvent, for changed: ChangedKey, on shard: inout Shard) {
        guard let database = shard.store.selectArgument(of: changed.table) else { return }
        if shard.store.mapView != nil {
            let location = shard.store.location(of: changed.key.bytes, in: changed.table)
            guard location == .here else { return }
        }
        let name = Array(event.rawValue.utf8)
        var context = RESPContext(table: changed.table)
        context.caller = Caller(changed.owner)
        context.step = .keyEvent
        let chosen = shard.store.keyEvents
        func announce(_ message: [UInt8], on channel: [UInt8]) {
            CommandMail.announce(
                [Array("publish".utf8), channel, message], context: context, on: &shard)
        }
        if chosen.contains(.keyspace) {
            announce(name, on: Array("__keyspace@\(database)__:".utf8) + changed.key)
        }
        if chosen.contains(.keyevent) {
            announce(changed.key, on: Array("__keyevent@\(database)__:".utf8) + name)
        }
    }

    /// Delivers a notification to those of this shard's subscribers that may read the record.
    static func deliverKeyEvent(
        _ arguments: RESPArguments, _ context: RESPContext, on shard: inout Shard
    ) {
        let rules = shard.store.rules(of: context.table)
        let owner = context.caller.principal
        // A client whose credential names topics gets no keyspace notifications, because they cover
        // all keys.
        PubSub.deliver(arguments[2], to: arguments[1], on: &shard) {
            rules.readableOwners(for: $1).allowsAccess(toRecordOf: owner, for: $1, isNamed: false)
        }
    }
}
