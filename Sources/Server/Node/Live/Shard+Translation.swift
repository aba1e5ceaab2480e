import Keyspace
import Safety
import Wire

/// Speaks another protocol on a WebSocket's stream. Its client gets no ids, no control messages and
/// no event as it is. Its keys carry messages, and its prefixes records.
protocol StreamTranslator: AnyObject {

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
    /// Opens a stream without topics for a WebSocket that has a translator.
    mutating func openTranslatedStream(_ line: Line, _ listener: Listener) -> Bool {
        guard openStream(line, format: .webSocket, [], listener, mayGrow: true),
            case .events(let stream) = line.stream
        else { return false }
        subscribers[stream].flags.insert(.hasForm)
        return true
    }

    mutating func translator(of stream: SubscriberID) -> (any StreamTranslator)? {
        guard subscribers[stream].isTranslated else { return nil }
        guard let socket = unsafe transport.line(subscribers[stream].connection).webSocket else { return nil }
        return http.sockets[socket].translator
    }

    /// Sends a translator's own message, and returns the memory of its frame. nil: the client has
    /// not read the earlier ones.
    mutating func sendTranslated(_ text: [UInt8], to stream: SubscriberID) -> Int? {
        guard canHold(stream, 0) || canHoldMessages(stream, text.count) else { return nil }
        let before = subscribers.frames.bytesInUse
        sendMessage(stream, capacity: text.count) { writer in
            unsafe text.withUnsafeBytes { unsafe writer.write($0) }
        }
        return subscribers.frames.bytesInUse - before
    }

    /// A message is translated once for all clients of the shard.
    @inline(never)
    mutating func pushTranslated(_ frame: UnsafeMutablePointer<Frame>, to stream: SubscriberID) {
        guard let translator = translator(of: stream) else { return }
        let (key, text) = unsafe (FramePool.key(frame), FramePool.text(frame))
        if unsafe frame.pointee.isMessage {
            guard unsafe frame.pointee.skipped == 0 else { return translator.miss(in: &self) }
            if let id = translator.sharingID {
                if unsafe frame.pointee.translation == nil,
                    let made = unsafe translator.translate(Array(text), of: Array(key))
                {
                    let message = unsafe makeMessage(capacity: made.text.count) { _, writer in
                        unsafe made.text.withUnsafeBytes { unsafe writer.write($0) }
                    }
                    unsafe message.pointee.seq = made.except
                    unsafe frame.pointee.translation = message
                }
                if let message = unsafe frame.pointee.translation {
                    guard unsafe message.pointee.seq != id else { return }
                    return unsafe add(
                        message, message.pointee.textStart, message.pointee.dataEnd, to: stream)
                }
            }
        }
        unsafe translator.hear(Array(text), of: Array(key), in: &self)
    }

    /// Hands a catch-up page to a translator.
    @inline(never)
    mutating func translatePage(
        _ memory: UnsafeMutableRawPointer, for translator: any StreamTranslator,
        _ stream: SubscriberID
    ) {
        let subscription = unsafe memory.load(as: EventPage.Head.self).subscription
        let topic = subscribers.topics.topic(of: subscription)
        let bytes = topic.key
        let state = subscribers.topics[subscription].state
        var entries = unsafe EventPage.Entries(memory)
        while let entry = entries.next() {
            unsafe translator.hear(Array(entry.text), of: Array(entry.key), in: &self)
        }
        if state.isLive {
            translator.isListening(to: bytes, isKey: topic.isKey, in: &self)
        }
        askNext(stream)
    }
}
