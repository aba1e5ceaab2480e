import Keyspace
public import Safety
import Wire

/// Speaks another protocol on a WebSocket's stream. Its client gets no ids, no control messages and
/// no event as it is. Its keys carry messages, and its prefixes records.
public protocol StreamTranslator: AnyObject {

    /// Not nil while the client may get what `translate` returns, unless that is `except` this.
    var sharingID: UInt64? { get }

    /// A message for all clients; nil if each must `hear` it. `except` is 0 or a `sharingID`.
    func translate(_ text: [UInt8], of key: [UInt8]) -> (text: [UInt8], except: UInt64)?

    func hear(_ text: [UInt8], of key: [UInt8], in shard: inout Shard)

    /// A subscription has become live, perhaps not for the first time.
    func isListening(to topic: [UInt8], isKey: Bool, in shard: inout Shard)

    /// The records of all prefixes will be heard again.
    func beginListing()

    /// The client has missed an event. It must get no later one.
    func miss(in shard: inout Shard)
}

extension Subscriber {
    var isTranslated: Bool { format == .webSocket && flags.contains(.hasForm) }
}

extension Shard {
    /// Opens a stream without topics on a connection that has a handler. False: there are too many.
    public mutating func openStream(
        _ connection: Connection, translatedBy translator: any StreamTranslator,
        _ listener: Listener
    ) -> Bool {
        guard let id = connection.handlerID,
            openStream(connection, format: .webSocket, [], listener, mayGrow: true),
            let stream = connection.subscriber
        else { return false }
        handlers[id].translator = translator
        subscribers[stream].flags.insert(.hasForm)
        return true
    }

    mutating func translator(of stream: SubscriberID) -> (any StreamTranslator)? {
        guard subscribers[stream].isTranslated else { return nil }
        guard let id = transport.connection(subscribers[stream].connection).handlerID else {
            return nil
        }
        return handlers[id].translator
    }

    /// Sends a translator's own message, and returns the memory of its frame. nil: the client has
    /// not read the earlier ones.
    public mutating func sendTranslated(_ text: [UInt8], to stream: SubscriberID) -> Int? {
        guard canHold(stream, 0) || canHoldMessages(stream, text.count) else { return nil }
        let before = subscribers.frames.value.bytesInUse
        sendMessage(stream, capacity: text.count) { writer in
            writer.write(text.bytes)
        }
        return subscribers.frames.value.bytesInUse - before
    }

    /// A message is translated once for all clients of the shard.
    @inline(never)
    mutating func pushTranslated(_ frame: EventFrame, to stream: SubscriberID) {
        guard let translator = translator(of: stream) else { return }
        if frame.change.isMessage {
            guard frame.change.skipped == 0 else { return translator.miss(in: &self) }
            if let id = translator.sharingID, let shared = translation(of: frame, by: translator) {
                if shared.except != id { add(shared.message, to: stream) }
                return
            }
        }
        translator.hear(Array(frame.text), of: frame.topic.key, in: &self)
    }

    private mutating func translation(of frame: EventFrame, by translator: any StreamTranslator)
        -> (message: Frame, except: UInt64)?
    {
        if let known = frame.translation { return known }
        guard let (text, except) = translator.translate(Array(frame.text), of: frame.topic.key)
        else { return nil }
        let message = makeMessage(capacity: text.count) { _, writer in writer.write(text.bytes) }
        frame.translation = (message, except)
        return frame.translation
    }

    /// Hands a catch-up page to a translator.
    @inline(never)
    mutating func translatePage(
        _ page: EventPage, for translator: any StreamTranslator, _ stream: SubscriberID
    ) {
        let subscription = page.head.subscription
        let topic = subscribers.topics.topic(of: subscription)
        let state = subscribers.topics[subscription].state
        for entry in page.entries {
            translator.hear(entry.text, of: entry.key, in: &self)
        }
        if state.isLive {
            translator.isListening(to: topic.key, isKey: topic.isKey, in: &self)
        }
        askNext(stream)
    }
}
