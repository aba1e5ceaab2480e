import Buffers
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// The replies to the commands of a transaction, until they are sent.
struct TransactionReplies {
    /// The memory that a reply needs in addition to its bytes.
    static let headBytes = 64
    /// How many bytes are collected before they are handed to the connection.
    private static let pieceBytes = 256 * 1024

    /// A reply for each command. A long reply leaves it empty.
    private(set) var short: [[UInt8]]
    /// Long replies go to the client unchanged, by reference.
    private var long: [Int: LongText] = [:]
    private let held: HeldBytes

    init(count: Int, heldBy held: HeldBytes) {
        short = Array(repeating: [], count: count)
        self.held = held
    }

    /// Copies a short reply, and counts it until the transaction ends. If client memory is full, an
    /// error takes its place.
    func retain(_ bytes: RawSpan, isNeeded: Bool, in memory: borrowing ReplyMemory) -> [UInt8] {
        if bytes.isEmpty { return [] }
        // The shortest replies are always stored: there is at most one for each queued command, and
        // the queue is limited.
        let isNeeded = isNeeded || bytes.count <= Self.headBytes
        if held.tryGrow(by: Self.headBytes + bytes.count, isNeeded: isNeeded) {
            return Array(bytes)
        }
        memory.signalMemoryPressure()
        return RESPText.outOfClientMemory
    }

    /// The same for a long reply that the coordinator must read.
    func retain(_ text: LongText, isNeeded: Bool, in memory: borrowing ReplyMemory) -> [UInt8] {
        if let whole = text.flattened(heldBy: held, isNeeded: isNeeded) { return whole }
        memory.signalMemoryPressure()
        return RESPText.outOfClientMemory
    }

    mutating func store(_ reply: [UInt8], at index: Int) { short[index] = reply }

    mutating func store(_ reply: LongText, at index: Int) { long[index] = reply }

    /// Stores a reply that is counted even if client memory is full.
    mutating func storeNeeded(_ reply: [UInt8], at index: Int) {
        _ = held.tryGrow(by: reply.count, isNeeded: true)
        short[index] = reply
    }

    mutating func take(at index: Int) -> [UInt8] { exchange(&short[index], with: []) }

    /// Takes the reply to a script's command, and releases its client memory.
    mutating func takeForScript(at index: Int) -> [UInt8] {
        var reply = take(at: index)
        if reply.isEmpty, let text = long.removeValue(forKey: index) {
            reply = text.flattened(heldBy: held, isNeeded: false) ?? RESPText.outOfClientMemory
        }
        held.shrink(by: reply.count + Self.headBytes)
        return reply
    }

    mutating func takeAll() -> Self { exchange(&self, with: Self(count: 0, heldBy: held)) }

    /// Appends the reply to EXEC, piece by piece. Each command's reply is freed on the way, so that
    /// the node never holds two copies of all replies.
    mutating func appendAsArray(to connection: Connection, on shard: inout Shard) -> Bool {
        var piece = LongText(RESPText.arrayHead(count: short.count))
        for index in short.indices {
            if let text = long[index] {
                piece.append(text)
            } else {
                let reply = take(at: index)
                piece.append(reply.bytes)
            }
            guard piece.text.count >= Self.pieceBytes else { continue }
            held.shrink(by: piece.text.count)
            guard shard.appendOutput(connection, text: piece) else { return false }
            piece = LongText()
        }
        return shard.appendOutput(connection, text: piece)
    }

    func releaseMemory() { held.shrink(by: held.count) }
}

extension RESPText {
    /// Shared by all replies, because every command in a queue may get this error.
    static let outOfClientMemory = error(RedisError.outOfClientMemory)

    /// The reply that `write` writes, as bytes.
    static func written(version: UInt8, _ write: (inout RESPWriter) -> Void) -> [UInt8] {
        var out = RESPWriter(capacity: 256)
        out.version = version
        write(&out)
        return unsafe Array(out.written)
    }
}
