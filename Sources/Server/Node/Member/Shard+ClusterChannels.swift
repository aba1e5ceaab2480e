import Replication
import Storage

/// Sends the messages of Redis channels to the other nodes.
extension Shard {
    /// Forwards a published message to the other nodes. The reply to the publisher counts only this
    /// node's subscribers.
    mutating func publishToNodes(
        _ channel: UnsafeRawBufferPointer, _ message: UnsafeRawBufferPointer, isSharded: Bool
    ) {
        guard store.pendingChanges.isReplicating else { return }
        peers.exchange.send(
            .published(
                channel: unsafe Array(channel), message: unsafe Array(message), isSharded: isSharded
            ))
    }

    /// Publishes the message of a strong script here and on the other nodes.
    mutating func publishEverywhere(_ one: DraftedMessage) {
        peers.exchange.deliver(one.channel, one.text, isSharded: one.isSharded)
        peers.exchange.send(
            .published(channel: one.channel, message: one.text, isSharded: one.isSharded))
    }
}
