public import HTTPAPI
public import Keyspace
import Monitoring
import Safety
import Storage
import Wire

/// A 403 names the topic that was refused.
extension Shard {
    /// Why a client that has signed in may not read a topic.
    public mutating func readDeniedError(
        in table: TableNumber, key: [UInt8], isKey: Bool, caller: Caller
    )
        -> ErrorText
    {
        let reason = ErrorText(Store.readRefusalReason(under: store.rules(of: table), for: caller))
        return reason.addingTopic(store.displayText(in: table, key: key, isKey: isKey))
    }

    /// The error for a write whose table could not be created.
    @inline(never)
    package mutating func tableCreationRefusal(_ name: [UInt8], work: TableWork) -> Outcome {
        let outcome = store.tableCreationRefusal(name.bytes, caller: work.caller)
        return unsafe addingTopicToRefusal(
            unsafe TopicText.make(table: name, key: Array(work.key), isKey: true), outcome: outcome)
    }

    /// Adds the key to a 403. The result is valid until the next one.
    @inline(never)
    package mutating func addingKeyToRefusal(of work: TableWork, _ outcome: Outcome) -> Outcome {
        unsafe addingTopicToRefusal(
            unsafe store.displayText(in: work.table, key: Array(work.key), isKey: true),
            outcome: outcome)
    }

    /// Call right before the refusal is sent to a shard that no longer knows the request.
    @inline(never)
    package mutating func explainRefusal(
        _ refusal: Outcome, of work: TableWork, to shard: Int, ticket: UInt64
    )
        -> Outcome
    {
        // The keys of the node's own tables are no topics, and some are secret.
        guard work.table >= ReservedTable.count else { return refusal }
        let topic = unsafe store.displayText(in: work.table, key: Array(work.key), isKey: true)
        let caller = work.caller
        run(onShard: shard) { $0.describePendingRefusal(of: caller, topic: topic, ticket: ticket) }
        return unsafe addingTopicToRefusal(topic, outcome: refusal)
    }

    @unsafe private mutating func addingTopicToRefusal(_ topic: String, outcome: Outcome) -> Outcome
    {
        guard outcome.status == .forbidden, let error = unsafe outcome.error else { return outcome }
        var named = outcome
        named.body = mail.makeErrorBody(error.addingTopic(topic))
        return named
    }
}

extension ErrorText {
    package func addingTopic(_ topic: String) -> ErrorText {
        ErrorText(TopicText.refusalMessage(string, naming: topic))
    }
}
