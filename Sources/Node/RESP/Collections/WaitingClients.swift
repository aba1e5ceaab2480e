import Keyspace
import Wire

/// Clients blocked in BLPOP, BZPOPMIN and similar commands, kept on the shard of their keys.
///
/// A waiting client needs no thread, timer or message. Each key has a queue of clients in arrival
/// order. A change to such a key is noted, and its queue is served once the command that made the
/// change is done.
struct WaitingClients {
    struct WaitingKey: Hashable {
        var table: TableNumber
        var name: [UInt8]
    }

    struct Client {
        /// The client's shard, and the ticket of the pending reply there.
        let asker: Int
        let ticket: UInt64
        let keys: [WaitingKey]
        /// The kind of value that the client waits for.
        let kind: ValueKind
        /// The deadline; 0: none. If the keys are on several shards, the client's shard tracks the
        /// timeout.
        let untilMs: UInt64
        /// The command, if all its keys are on this shard; nil: the client's shard retries it.
        let command: CommandQueue?
        /// The client's shard has been woken and has not answered yet.
        var isCalled = false
    }

    private var clients: [UInt64: Client] = [:]
    private var lines: [WaitingKey: [UInt64]] = [:]
    private var numbers: [Place: UInt64] = [:]
    private var nextNumber: UInt64 = 0
    /// Deadlines, the latest first, so that expired ones are removed from the end.
    private var dues: [(ms: UInt64, number: UInt64)] = []
    /// Keys that have changed since the queues were served.
    private var changed: [WaitingKey] = []

    private struct Place: Hashable {
        var asker: Int
        var ticket: UInt64
    }

    var isEmpty: Bool { clients.isEmpty }
    var count: Int { clients.count }
    var hasChanged: Bool { !changed.isEmpty }

    subscript(number: UInt64) -> Client? { clients[number] }

    /// Adds a client. A client that was woken but got no element keeps its position in the queue.
    mutating func add(_ client: Client) {
        let place = Place(asker: client.asker, ticket: client.ticket)
        if let number = numbers[place] {
            clients[number]?.isCalled = false
            return
        }
        let number = nextNumber
        nextNumber += 1
        numbers[place] = number
        clients[number] = client
        for key in Set(client.keys) { lines[key, default: []].append(number) }
        guard client.untilMs > 0 else { return }
        var (low, high) = (0, dues.count)
        while low < high {
            let middle = (low + high) / 2
            if dues[middle].ms > client.untilMs { low = middle + 1 } else { high = middle }
        }
        dues.insert((client.untilMs, number), at: low)
    }

    @discardableResult
    mutating func remove(asker: Int, ticket: UInt64) -> Client? {
        guard let number = numbers[Place(asker: asker, ticket: ticket)] else { return nil }
        return remove(number)
    }

    @discardableResult
    mutating func remove(_ number: UInt64) -> Client? {
        guard let client = clients.removeValue(forKey: number) else { return nil }
        numbers[Place(asker: client.asker, ticket: client.ticket)] = nil
        for key in Set(client.keys) {
            lines[key]?.removeAll { $0 == number }
            if lines[key]?.isEmpty ?? false { lines[key] = nil }
            // The element that this client was woken for may now go to another client.
            if client.isCalled, lines[key] != nil { changed.append(key) }
        }
        if client.untilMs > 0 { dues.removeAll { $0.number == number } }
        return client
    }

    mutating func call(_ number: UInt64) { clients[number]?.isCalled = true }

    // MARK: Keys

    /// Notes that a key has changed.
    mutating func note(_ table: TableNumber, _ name: UnsafeRawBufferPointer) {
        let key = WaitingKey(table: table, name: unsafe Array(name))
        guard lines[key] != nil, changed.last != key else { return }
        changed.append(key)
    }

    mutating func nextChanged() -> WaitingKey? { changed.isEmpty ? nil : changed.removeFirst() }

    func line(_ key: WaitingKey) -> [UInt64] { lines[key] ?? [] }

    // MARK: Time

    var dueMs: UInt64? { dues.last?.ms }

    /// Removes and returns the next client that has timed out.
    mutating func nextDue(at nowMs: UInt64) -> Client? {
        guard let last = dues.last, last.ms <= nowMs else { return nil }
        dues.removeLast()
        return remove(last.number)
    }
}

/// A blocked command with keys on several shards. The client's shard keeps it, and retries it when
/// one of those shards sends a wake-up.
struct ParkedCommand {
    let queue: CommandQueue
    let shards: [Int]
    /// The deadline; 0: none.
    let untilMs: UInt64
}
