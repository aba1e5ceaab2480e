import Cluster
import HTTPAPI
import Identity
import Keyspace
import Storage
import Wire

/// Messages that are not stored. The key's shard checks the sender's rights, and puts the message
/// among the key's events. Every shard delivers it to its own Redis subscribers.
extension Shard {
    /// Publishes for a client that may write the key.
    @inline(never)
    mutating func publish(_ work: TableWork, isJSON: Bool) -> Outcome {
        guard unsafe work.value.count <= TopicMessage.valueBytesMax else {
            return .error(.contentTooLarge, "A message that is not stored has at most 64 KiB")
        }
        let owner = isJSON ? work.asker.principal : work.asker.author
        let id = store.owners.identifier(of: owner.rawValue)
        let message = unsafe TopicMessage(
            table: Array(store.tableName(work.table)), key: Array(work.key),
            value: Array(work.value), isJSON: isJSON, timeMs: turn.wallMs, ownerHigh: id.high,
            ownerLow: id.low, ownerName: Array(store.owners.name(of: owner.rawValue)))
        guard store.hasRoomForMessage, spread(message) else {
            return .error(.serviceUnavailable, "Too many messages wait for delivery: try again")
        }
        store.publish(message, in: work.table, by: owner)
        deliverToChannel(message, in: work.table, by: owner)
        return Outcome(status: .accepted, body: .text("{\"message\":\"Published\"}"))
    }

    /// Delivers a message from another shard or node.
    mutating func receive(_ message: TopicMessage) {
        let id = Identifier(high: message.ownerHigh, low: message.ownerLow)
        let owners = store.owners
        guard !isLoading,
            let table = unsafe message.table.withUnsafeBytes({ unsafe store.table(.shared, $0) }),
            let owner = unsafe message.ownerName.withUnsafeBytes({
                unsafe owners.number(adding: id, name: $0)
            })
        else { return }
        deliverToChannel(message, in: table, by: Principal(rawValue: owner))
        guard
            unsafe message.key.withUnsafeBytes({ unsafe store.shard(of: $0, in: table) }) == number
        else { return }
        if store.hasRoomForMessage {
            store.publish(message, in: table, by: Principal(rawValue: owner))
        } else {
            metrics.counters.eventsConflated &+= 1
        }
    }
}
