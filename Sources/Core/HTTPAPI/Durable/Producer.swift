public import Keyspace
import Safety
import Wire

/// The three fields with which an idempotent producer numbers a request (section 5.2.1).
public struct Producer: Equatable, Sendable {
    public let id: [UInt8]
    public let epoch: UInt64
    public let sequence: UInt64

    init(id: [UInt8], epoch: UInt64, sequence: UInt64) {
        self.id = id
        self.epoch = epoch
        self.sequence = sequence
    }

    init?(_ fields: [String: String]) throws(DurableReply) {
        let sent = ["producer-id", "producer-epoch", "producer-seq"].compactMap { fields[$0] }
        if sent.isEmpty { return nil }
        guard sent.count == 3, !sent[0].isEmpty, let epoch = DurableRequest.parseNumber(sent[1]),
            let sequence = DurableRequest.parseNumber(sent[2])
        else {
            throw .badRequest(
                "A producer must send a Producer-Id, and whole numbers as Producer-Epoch and Producer-Seq"
            )
        }
        self.init(
            id: try DurableRequest.checkedShortText(sent[0]), epoch: epoch, sequence: sequence)
    }
}

/// What a log remembers of the last request of a producer, or of the last one with `Stream-Seq`.
public struct LastAppend: Equatable, Sendable {
    /// The log's end after the request.
    public var end: LogOffset
    public var closes: Bool
    public var epoch: UInt64 = 0
    public var sequence: UInt64 = 0
    /// The value of `Stream-Seq`.
    public var text: [UInt8] = []
    /// The log lacks what this request wrote: in an eventual table it was lost with its node. So
    /// the request may be repeated. This is not stored.
    public var isLost = false

    public init(end: LogOffset, closes: Bool, _ producer: Producer?, text: [UInt8] = []) {
        self.end = end
        self.closes = closes
        self.text = text
        epoch = producer?.epoch ?? 0
        sequence = producer?.sequence ?? 0
    }

    /// `END CLOSES EPOCH SEQUENCE TEXT`
    public var stored: [UInt8] { encoded(paddedTo: 0) }

    /// Zeros before the epoch make it longer.
    public func encoded(paddedTo count: Int) -> [UInt8] {
        let head = Array("\(end.text) \(closes ? 1 : 0) ".utf8)
        let rest = Array("\(epoch) \(sequence) ".utf8) + text
        let zeros = [UInt8](repeating: 0x30, count: max(0, count - head.count - rest.count))
        return head + zeros + rest
    }

    public init?(stored: [UInt8]) {
        let parts = stored.split(separator: 0x20, maxSplits: 4, omittingEmptySubsequences: false)
        let tokens = parts.prefix(4).map { String(decoding: $0, as: UTF8.self) }
        guard parts.count == 5, let end = try? DurableRequest.parseOffset(tokens[0]),
            let epoch = UInt64(tokens[2]), let sequence = UInt64(tokens[3])
        else { return nil }
        self.end = end
        closes = tokens[1] == "1"
        text = Array(parts[4])
        self.epoch = epoch
        self.sequence = sequence
    }
}

/// Decides whether a POST changes its log (sections 5.2 and 5.3).
public struct AppendRules {
    let type: MediaType
    let end: LogOffset
    let isClosed: Bool
    /// The last request of the request's producer, and the last one with `Stream-Seq`.
    public var ofProducer: LastAppend?
    public var sequenced: LastAppend?

    public init(type: MediaType, end: LogOffset, isClosed: Bool) {
        self.type = type
        self.end = end
        self.isClosed = isClosed
    }

    /// The reply to a request that is refused or repeated; nil if it is to be executed.
    public func earlyReply(to request: DurableRequest, hasBody: Bool) -> DurableReply? {
        if isClosed {
            if let producer = request.producer, let last = ofProducer, last.closes,
                (last.epoch, last.sequence) == (producer.epoch, producer.sequence)
            {
                return duplicateReply(for: last)
            }
            let reply: DurableReply =
                hasBody ? .error(.conflict, "The log is closed") : DurableReply(.noContent)
            return reply.withNextOffset(end, isClosed: true)
        }
        if hasBody, request.contentType != type { return .contentTypeMismatch }
        if let producer = request.producer, let reply = earlyReply(to: producer) { return reply }
        guard let text = request.sequence, let last = sequenced else { return nil }
        return last.text.lexicographicallyPrecedes(text) || (last.isLost && last.text == text)
            ? nil : .error(.conflict, "Stream-Seq must be greater than the last one, byte by byte")
    }

    func earlyReply(to producer: Producer) -> DurableReply? {
        var expected: UInt64 = 0
        if let last = ofProducer {
            if producer.epoch < last.epoch {
                return .error(.forbidden, "A later epoch of this producer has appended")
                    .withField("Producer-Epoch", "\(last.epoch)")
            }
            if producer.epoch > last.epoch {
                return producer.sequence == 0
                    ? nil : .badRequest("A new epoch begins at Producer-Seq 0")
            }
            if producer.sequence == last.sequence, last.isLost { return nil }
            if producer.sequence <= last.sequence { return duplicateReply(for: last) }
            expected = last.sequence + 1
        }
        if producer.sequence == expected { return nil }
        return .error(.conflict, "An earlier request of this producer has not arrived")
            .withField("Producer-Expected-Seq", "\(expected)")
            .withField("Producer-Received-Seq", "\(producer.sequence)")
    }

    private func duplicateReply(for last: LastAppend) -> DurableReply {
        DurableReply(.noContent).withNextOffset(end, isClosed: isClosed)
            .withField("Producer-Epoch", "\(last.epoch)").withField(
                "Producer-Seq", "\(last.sequence)")
    }

    /// The reply to a request that was executed.
    public static func successReply(
        to request: DurableRequest, hasBody: Bool, end: LogOffset
    ) -> DurableReply {
        let reply = DurableReply(request.producer != nil && hasBody ? .ok : .noContent)
            .withNextOffset(end, isClosed: request.closes)
        guard let producer = request.producer else { return reply }
        return reply.withField("Producer-Epoch", "\(producer.epoch)")
            .withField("Producer-Seq", "\(producer.sequence)")
    }

    /// One request is one step of its shard, so its messages are limited.
    public static let messagesMax = 65_536

    /// Where the entries of a body are. A JSON array is a batch of them (section 9.1).
    public static func entryRanges(
        in body: RawSpan, type: MediaType
    ) throws(DurableReply) -> [Range<Int>] {
        guard !body.isEmpty else { return [] }
        guard type.isJSON else { return [0..<body.count] }
        guard JSONKind(of: body) == .array else {
            if case .invalid(let offset, let reason) = JSONValidator.validate(body) {
                throw .error(.badRequest, .notJSON(at: offset, reason: reason))
            }
            let start = body.firstIndex { $0 > 0x20 } ?? 0
            return [start..<(body.byteOffsets.last { body[$0] > 0x20 } ?? 0) + 1]
        }
        var elements = JSONElements(body)
        var found: [Range<Int>] = []
        while found.count <= messagesMax {
            switch elements.next() {
            case .element(let range): found.append(range)
            case .end: return found
            case .invalid(let offset, let reason):
                throw .error(.badRequest, .notJSON(at: offset, reason: reason))
            }
        }
        throw .error(.contentTooLarge, "One request may append at most \(messagesMax) messages")
    }
}
