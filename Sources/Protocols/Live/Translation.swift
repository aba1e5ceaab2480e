import Keyspace
public import Safety
public import ShardRuntime

/// Streams whose events a `StreamTranslator` writes.
extension StreamTranslator {
    /// Opens a stream without topics on a connection that has a handler. False: there are too many.
    public func openTranslatedStream(
        _ connection: Connection, options: Streams.SubscriberOptions, on shard: inout Shard
    ) -> Bool {
        var options = options
        options.isTranslated = true
        guard let id = connection.handlerID,
            Streams.openStream(
                connection, format: .webSocket, topics: [], options: options, mayGrow: true,
                on: &shard)
        else { return false }
        shard.handlers[id].translator = self
        return true
    }

    /// Sends a translator's own message, and returns the memory of its frame. nil: the client has
    /// not read the earlier ones.
    public func sendMessage(_ text: [UInt8], to stream: SubscriberID, on shard: inout Shard) -> Int?
    {
        if !shard[.subscribers].canBuffer(0, for: stream, via: shard.transport, in: shard.turn) {
            // The message may stand for an event that comes ahead of its turn on the link.
            let bytes = shard[.subscribers].bytesAwaitingLink(of: stream, in: shard.transport)
            guard
                Streams.hasBufferSpace(
                    stream, forBytes: text.count, areMessages: true, advancedBytes: bytes,
                    on: &shard)
            else { return nil }
        }
        let before = shard[.subscribers].output.frameBytes
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            $0.enqueue($0.makeMessage(text.bytes), to: &$1)
        }
        return shard[.subscribers].output.frameBytes - before
    }

    /// Hands a catch-up page to the translator.
    func receive(
        _ page: EventPage, of topic: Topic, for stream: SubscriberID, on shard: inout Shard
    ) {
        let isLive = shard[.subscribers][page.head.subscription].state.isLive
        for entry in page.entries { receiveEvent(entry.text, of: entry.key, in: &shard) }
        if isLive { didSubscribe(to: topic.key, isKey: topic.isKey, in: &shard) }
        CatchUps.sendRequests(for: stream, on: &shard)
    }
}

extension TopicQueue.Event {
    /// Hands the event to a stream's translator. A message is translated once for all clients of the
    /// shard.
    @inline(never)
    func translate(for subscription: SubscriptionID, of stream: SubscriberID, on shard: inout Shard)
    {
        let frame: EventFrame = frame
        guard let translator = shard.translator(of: shard[.subscribers][stream].connection) else {
            return
        }
        // Of the records under a prefix, a translator needs only the newest state.
        if skipped > 0, shard[.subscribers].streams.topics.isSingleKey(subscription) {
            translator.didMissEvent(in: &shard)
        }
        shard.states[.subscribers][stream].didGetEvent(atMs: shard.turn.wallMs)
        if frame.change.isMessage {
            guard frame.change.skipped == 0 else { return translator.didMissEvent(in: &shard) }
            if let id = translator.sharingID,
                let shared = frame.translation(by: translator, in: shard[.subscribers].output)
            {
                return shard.states[.subscribers].write(to: stream, via: &shard.transport) {
                    if shared.except != id { $0.enqueue(shared.message, to: &$1) }
                }
            }
        }
        translator.receiveEvent(Array(frame.text), of: frame.key, in: &shard)
    }
}
