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

/// Some records of a copy.
struct CopyPiece: Equatable {
    var entries: [Entry]
    var isLast: Bool
    /// The source's strong log when the copy began. nil: the source may lack agreed records, because
    /// it is regrouping. Version 2.0.0 sends neither this nor the next field.
    var history: LogHistory?
    /// This piece has the last of the guards, which go before all other records.
    var endsGuards = false

    func pack(into packer: inout Packer) {
        packer.put(isLast)
        packer.put(entries)
        guard let history else { return }
        history.pack(into: &packer)
        packer.put(endsGuards)
    }
}

extension CopyPiece {
    init(from: inout Unpacker) {
        let isLast = from.readFlag()
        self.init(entries: from.readEntries(), isLast: isLast)
        guard from.remainingBytes > 0 else { return }
        history = LogHistory(from: &from)
        endsGuards = from.readFlag()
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
    private let history: LogHistory?
    private var nextIndex: UInt32 = 0
    private var lastPiece: [UInt8] = []
    /// Guards that came after the copy began. They go before the next slice, which may be newer.
    private var laterGuards: [Entry] = []
    private var endsGuards = false
    private var requestedMs: Int64

    init(_ head: CopyHead, history: LogHistory?, to inbox: String, at nowMs: Int64) {
        self.head = head
        self.history = history
        self.inbox = inbox
        requestedMs = nowMs
    }

    func isAbandoned(at nowMs: Int64) -> Bool { nowMs - requestedMs > Self.abandonedMs }
    func add(_ guards: [Entry]) { laterGuards += guards }
    func didScanAllGuards() { endsGuards = true }

    func answerRequest(forPiece index: UInt32, at nowMs: Int64) -> Answer {
        requestedMs = nowMs
        return index == nextIndex ? .scan : index + 1 == nextIndex ? .resend(lastPiece) : .ignore
    }

    func makePiece(of entries: [Entry], number: UInt64, isLast: Bool) -> [UInt8] {
        var packer = CopyMessage.piece.makePacker(number: number)
        packer.put(nextIndex)
        let piece = CopyPiece(
            entries: laterGuards + entries, isLast: isLast, history: history,
            endsGuards: endsGuards)
        piece.pack(into: &packer)
        laterGuards = []
        endsGuards = false
        nextIndex += 1
        lastPiece = packer.bytes
        return lastPiece
    }
}
