import Keyspace
public import Safety
public import ShardRuntime
import Wire

extension Subscriber {
    var isTranslated: Bool { format == .webSocket && flags.contains(.hasForm) }
}

/// Streams whose events a `StreamTranslator` writes.
public enum Translation {
    /// Opens a stream without topics on a connection that has a handler. False: there are too many.
    public static func openStream(
        _ connection: Connection, translatedBy translator: any StreamTranslator,
        options: Streams.SubscriberOptions, on shard: inout Shard
    ) -> Bool {
        guard let id = connection.handlerID,
            Streams.openStream(
                connection, format: .webSocket, topics: [], options: options, mayGrow: true,
                on: &shard),
            let stream = connection.subscriber
        else { return false }
        shard.handlers[id].translator = translator
        shard[.subscribers][stream].flags.insert(.hasForm)
        return true
    }

    static func translator(of stream: SubscriberID, on shard: inout Shard) -> (
        any StreamTranslator
    )? {
        guard shard[.subscribers][stream].isTranslated else { return nil }
        guard let id = shard.transport.connection(shard[.subscribers][stream].connection).handlerID
        else {
            return nil
        }
        return shard.handlers[id].translator
    }

    /// Sends a translator's own message, and returns the memory of its frame. nil: the client has
    /// not read the earlier ones.
    public static func sendTranslatorMessage(
        _ text: [UInt8], to stream: SubscriberID, on shard: inout Shard
    ) -> Int? {
        guard
            StreamOutput.canBuffer(stream, bytes: 0, on: &shard)
                || StreamOutput.canBufferMessages(stream, bytes: text.count, on: &shard)
        else { return nil }
        let before = shard[.subscribers].frames.value.bytesInUse
        StreamOutput.sendWebSocketMessage(to: stream, capacity: text.count, on: &shard) { writer in
            writer.write(text.bytes)
        }
        return shard[.subscribers].frames.value.bytesInUse - before
    }

    /// A message is translated once for all clients of the shard.
    @inline(never)
    static func pushTranslatedEvent(
        _ frame: EventFrame, to stream: SubscriberID, on shard: inout Shard
    ) {
        guard let translator = Self.translator(of: stream, on: &shard) else { return }
        if frame.change.isMessage {
            guard frame.change.skipped == 0 else { return translator.didMissEvent(in: &shard) }
            if let id = translator.sharingID,
                let shared = translation(of: frame, by: translator, on: &shard)
            {
                if shared.except != id {
                    StreamOutput.enqueue(shared.message, to: stream, on: &shard)
                }
                return
            }
        }
        translator.receiveEvent(Array(frame.text), of: frame.key, in: &shard)
    }

    private static func translation(
        of frame: EventFrame, by translator: any StreamTranslator, on shard: inout Shard
    ) -> (message: Frame, except: UInt64)? {
        if let known = frame.translation { return known }
        guard let (text, except) = translator.translateEvent(Array(frame.text), of: frame.key)
        else { return nil }
        let message = StreamOutput.makeWebSocketMessage(capacity: text.count, on: &shard) {
            _, writer in
            writer.write(text.bytes)
        }
        frame.translation = (message, except)
        return frame.translation
    }

    /// Hands a catch-up page to a translator.
    @inline(never)
    static func translatePage(
        _ page: EventPage, for translator: any StreamTranslator, stream: SubscriberID,
        on shard: inout Shard
    ) {
        let subscription = page.head.subscription
        let topic = shard[.subscribers].topics.topic(of: subscription)
        let state = shard[.subscribers].topics[subscription].state
        for entry in page.entries {
            translator.receiveEvent(entry.text, of: entry.key, in: &shard)
        }
        if state.isLive {
            translator.didSubscribe(to: topic.key, isKey: topic.isKey, in: &shard)
        }
        CatchUps.sendRequests(for: stream, on: &shard)
    }
}
