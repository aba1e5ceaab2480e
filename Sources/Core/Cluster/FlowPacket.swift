import Keyspace

/// One packet of a *flow*, which is an ordered, two-way sequence of messages between shards of two
/// nodes. Flows carry forwarded requests and feeds, for example. `FlowLinks` delivers the packets.
public struct FlowPacket: Equatable, Sendable {
    public enum Kind: UInt8, Sendable {
        /// Opens a flow. `value` says what the flow is for.
        case open
        /// A long message is sent as `piece`s and a final `message`, and a short one as a `message`
        /// alone. The `value` of a `message` is its tag.
        case piece, message
        /// Flow control: the sender of this packet has consumed `value` more bytes.
        case credit
        case close
        /// Ends the flow like `close`, and promises that no unanswered request has run or will run.
        /// So those requests can safely be sent elsewhere.
        case refuse
    }

    static let headBytes = 20

    public var kind: Kind
    /// The number that the opener gave the flow.
    public var flow: UInt64
    public var isFromOpener: Bool
    /// The shard that gets the packet. The receiving node takes this modulo its number of shards.
    public var shard: UInt16
    public var value: UInt32
    public var bytes: [UInt8]

    public init(
        _ kind: Kind, flow: UInt64, isFromOpener: Bool, shard: UInt16, value: UInt32 = 0,
        bytes: [UInt8] = []
    ) {
        self.kind = kind
        self.flow = flow
        self.isFromOpener = isFromOpener
        self.shard = shard
        self.value = value
        self.bytes = bytes
    }

    var byteCount: Int { Self.headBytes + bytes.count }
}

/// The packets that one node sends to another in one turn. Without packets it is a heartbeat.
public struct FlowBatch: Equatable, Sendable {
    public var origin: Origin
    /// The id of the sender's end of the link. `receiverEnd` is the id of the other end, or 0 if
    /// the sender does not know it yet.
    var senderEnd: UInt64
    var receiverEnd: UInt64
    /// The sender has sent nothing on this link before.
    var isFirst: Bool
    var number: UInt64
    /// The number of the last batch that the sender has received.
    var received: UInt64
    public var packets: [FlowPacket]
}

extension FlowBatch {
    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(origin)
        packer.put(senderEnd)
        packer.put(receiverEnd)
        packer.put(isFirst)
        packer.put(number)
        packer.put(received)
        packer.put(UInt32(packets.count))
        for packet in packets {
            packer.put(packet.kind.rawValue)
            packer.put(packet.flow)
            packer.put(packet.isFromOpener)
            packer.put(packet.shard)
            packer.put(packet.value)
            packer.put(packet.bytes)
        }
        return packer.bytes
    }

    /// nil: the bytes are not a batch that this version understands.
    public init?(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        origin = from.read(Origin.self)
        senderEnd = from.read(UInt64.self)
        receiverEnd = from.read(UInt64.self)
        isFirst = from.readFlag()
        number = from.read(UInt64.self)
        received = from.read(UInt64.self)
        packets = []
        for _ in 0..<from.readCount(bytesMin: FlowPacket.headBytes) {
            guard let kind = FlowPacket.Kind(rawValue: from.read(UInt8.self)) else { return nil }
            packets.append(
                FlowPacket(
                    kind, flow: from.read(UInt64.self), isFromOpener: from.readFlag(),
                    shard: from.read(UInt16.self), value: from.read(UInt32.self),
                    bytes: from.readBytes()))
        }
        guard from.isValid, from.remainingBytes == 0, senderEnd > 0 else { return nil }
    }
}
