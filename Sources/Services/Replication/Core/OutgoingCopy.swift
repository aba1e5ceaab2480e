import Cluster
import Keyspace

/// The kinds of message in which a full copy travels through the engine. The receiver requests a
/// piece only after it has accepted the previous one, so neither side holds more than one.
enum CopyMessage: UInt8 {
    case begin = 1
    case piece = 2

    /// The start of a request or a reply about the copy with this number.
    func makePacker(number: UInt64) -> Packer {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(rawValue)
        packer.put(number)
        return packer
    }

    static func read(from: inout Unpacker) -> (kind: CopyMessage, number: UInt64)? {
        guard from.read(UInt8.self) == Batch.format else { return nil }
        return CopyMessage(rawValue: from.read(UInt8.self)).map { ($0, from.read(UInt64.self)) }
    }
}

/// A full copy that this node is sending to a member.
final class OutgoingCopy {
    enum Answer: Equatable { case scan, resend([UInt8]), ignore }

    /// How long the sender waits for the receiver's next request.
    private static let abandonedMs: Int64 = 60_000

    let inbox: String
    /// What the copy promises to cover.
    let head: CopyHead
    private var nextIndex: UInt32 = 0
    private var lastPiece: [UInt8] = []
    /// Guards that came after the copy began. They go before the next slice, which may be newer.
    private var laterGuards: [Entry] = []
    private var requestedMs: Int64

    init(_ head: CopyHead, to inbox: String, at nowMs: Int64) {
        self.head = head
        self.inbox = inbox
        requestedMs = nowMs
    }

    func isAbandoned(at nowMs: Int64) -> Bool { nowMs - requestedMs > Self.abandonedMs }
    func add(_ guards: [Entry]) { laterGuards += guards }

    func answerRequest(forPiece index: UInt32, at nowMs: Int64) -> Answer {
        requestedMs = nowMs
        return index == nextIndex ? .scan : index + 1 == nextIndex ? .resend(lastPiece) : .ignore
    }

    func makePiece(of entries: [Entry], number: UInt64, isLast: Bool) -> [UInt8] {
        var packer = CopyMessage.piece.makePacker(number: number)
        packer.put(nextIndex)
        packer.put(isLast)
        packer.put(laterGuards + entries)
        laterGuards = []
        nextIndex += 1
        lastPiece = packer.bytes
        return lastPiece
    }
}
