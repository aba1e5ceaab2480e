import Safety
import Wire

/// One copy of a message for all subscribers of a shard that have yet to get it.
public final class SharedMessage {
    /// The objects around the bytes.
    private static let overheadBytes = 160

    public let bytes: SharedBytes
    fileprivate let clientMemory: ClientMemory
    fileprivate var backlogCount = 0

    /// How far the message puts a subscriber behind. A long one alone must not make it look slow.
    public var lagBytes: Int { min(bytes.count, 256 * 1024) }

    /// The client memory that a message of `count` bytes takes.
    public static func cost(ofBytes count: Int) -> Int { count + overheadBytes }

    /// The caller has had the `cost` admitted.
    public init(copying message: RawSpan, countedIn clientMemory: ClientMemory) {
        bytes = SharedBytes(message.count, countedIn: clientMemory) { $0.write(message) }
        self.clientMemory = clientMemory
        clientMemory.holdBuffer(Self.overheadBytes)
    }

    deinit { clientMemory.releaseBuffer(Self.overheadBytes) }
}

/// The messages that one subscriber has yet to get. Each costs it only a reference, so a crowd of
/// subscribers needs little more memory than one.
public final class MessageBacklog {
    /// A reference, in an array that doubles and is compacted when half of it is sent.
    public static let entryBytes = 32
    private static let batchBytesMax = 16 * 1024
    /// So many subscribers can have a batch in flight, and still leave a third of the free memory.
    private static let batchesInFlight = 16 * 1024
    private static let samplesMax = 32

    /// How far the subscriber is behind.
    public private(set) var lagBytes = 0
    /// Those before `first` are sent, and nil.
    private var messages: [SharedMessage?] = []
    private var first = 0
    private let clientMemory: ClientMemory

    public init(countedIn clientMemory: ClientMemory) { self.clientMemory = clientMemory }

    deinit {
        while popFirst() != nil {}
    }

    public var count: Int { messages.count - first }

    /// This subscriber's part of the memory, estimated from some of its messages.
    public var heldBytes: Int {
        let step = max(1, count / Self.samplesMax)
        let samples = stride(from: first, to: messages.count, by: step).compactMap { messages[$0] }
        let parts = samples.map { SharedMessage.cost(ofBytes: $0.bytes.count) / $0.backlogCount }
        return step * parts.reduce(0, +) + count * Self.entryBytes
    }

    /// The caller has had `entryBytes` admitted.
    public func append(_ message: SharedMessage) {
        messages.append(message)
        message.backlogCount += 1
        lagBytes += message.lagBytes
        clientMemory.holdBuffer(Self.entryBytes)
    }

    /// Removes the messages for one send. Short ones are joined, as far as memory allows.
    public func popBatch() -> SharedBytes? {
        guard let head = popFirst() else { return nil }
        let freeBytes = clientMemory.bytesMax - clientMemory.heldBytes
        let bytesMax = min(Self.batchBytesMax, freeBytes / Self.batchesInFlight)
        var following: [SharedBytes] = []
        var total = head.count
        while count > 0, let next = messages[first]?.bytes, total + next.count <= bytesMax {
            following.append(next)
            total += next.count
            _ = popFirst()
        }
        if following.isEmpty { return head }
        return SharedBytes(total, countedIn: clientMemory) { writer in
            writer.write(head.span)
            for message in following { writer.write(message.span) }
        }
    }

    private func popFirst() -> SharedBytes? {
        guard count > 0, let message = messages[first].take() else { return nil }
        first += 1
        if first >= count {
            messages = Array(messages[first...])
            first = 0
        }
        message.backlogCount -= 1
        lagBytes -= message.lagBytes
        clientMemory.releaseBuffer(Self.entryBytes)
        return message.bytes
    }
}

extension LongPart {
    /// A run of messages, to which more can be added until it is sent.
    public init(beginningWith message: SharedMessage) {
        self.init(message.bytes)
        backlog = MessageBacklog(countedIn: message.clientMemory)
        backlog?.append(message)
    }
}
