public import HTTPAPI
public import Keyspace
import Monitoring
import Safety
import Storage
import Wire

/// A 403 names the topic that was refused.
extension Shard {
    /// Why a client that has signed in may not read a topic.
    public mutating func mayNotRead(
        _ table: TableNumber, key: [UInt8], isKey: Bool, _ caller: Caller
    )
        -> ErrorText
    {
        let reason = ErrorText(Store.readRefusalReason(under: store.rules(of: table), for: caller))
        return reason.naming(store.text(in: table, key: key, isKey: isKey))
    }

    /// The error for a write whose table could not be created.
    @inline(never)
    public mutating func tableRefusal(_ name: [UInt8], _ work: TableWork) -> Outcome {
        let outcome = store.tableRefusal(name.bytes, work.caller)
        return unsafe naming(
            unsafe TopicText.make(table: name, key: Array(work.key), isKey: true), outcome)
    }

    /// Adds the key to a 403. The result is valid until the next one.
    @inline(never)
    public mutating func namingKey(of work: TableWork, _ outcome: Outcome) -> Outcome {
        unsafe naming(unsafe store.text(in: work.table, key: Array(work.key), isKey: true), outcome)
    }

    /// Call right before the refusal is sent to a shard that no longer knows the request.
    @inline(never)
    package mutating func explain(
        _ refusal: Outcome, of work: TableWork, to shard: Int, ticket: UInt64
    )
        -> Outcome
    {
        // The keys of the node's own tables are no topics, and some are secret.
        guard work.table >= ReservedTable.count else { return refusal }
        let topic = unsafe store.text(in: work.table, key: Array(work.key), isKey: true)
        let caller = work.caller
        run(on: shard) { $0.expectRefusal(of: caller, topic: topic, ticket: ticket) }
        return unsafe naming(topic, refusal)
    }

    @unsafe private mutating func naming(_ topic: String, _ outcome: Outcome) -> Outcome {
        guard outcome.status == .forbidden, let error = unsafe outcome.error else { return outcome }
        var named = outcome
        named.body = mail.body(of: error.naming(topic))
        return named
    }
}

extension ErrorText {
    package func naming(_ topic: String) -> ErrorText {
        ErrorText(TopicText.refusalMessage(string, naming: topic))
    }
}
