import Buffers
package import Keyspace

package struct WaitingKey: Hashable {
    let table: TableNumber
    let name: [UInt8]

    package init(table: TableNumber, name: [UInt8]) {
        self.table = table
        self.name = name
    }

    package func hash(into hasher: inout Hasher) {
        hasher.combine(table)
        unsafe name.withUnsafeBytes { unsafe hasher.combine(bytes: $0) }
    }
}

package struct WaitingClient {
    /// The client's shard, and the ticket of the pending reply there.
    let caller: Int
    package let ticket: UInt64
    let keys: [WaitingKey]
    /// The kind of value that the client waits for.
    let kind: ValueKind
    /// XREADGROUP: the consumer group.
    let group: [UInt8]?
    /// The deadline; 0: none. If the keys are on several shards, the client's shard tracks the
    /// timeout.
    let untilMs: UInt64
    /// The command, if all its keys are on this shard; nil: the client's shard retries it.
    let command: CommandQueue?
    /// The client memory for `command` and `keys`.
    let held: HeldBytes?
    /// The client's shard has been woken and has not answered yet.
    fileprivate(set) var isWoken = false
    /// One of the command's keys has changed while another was locked.
    fileprivate(set) var isInLineForLocks = false

    var onlyReads: Bool { kind == .log && group == nil }
}

extension WaitingClient {
    /// A client whose command is kept on its own shard.
    package init(
        caller: Int, ticket: UInt64, keys: [WaitingKey], kind: ValueKind, group: [UInt8]? = nil,
        untilMs: UInt64 = 0
    ) {
        self.init(
            caller: caller, ticket: ticket, keys: keys, kind: kind, group: group, untilMs: untilMs,
            command: nil, held: nil)
    }
}

/// Clients blocked in BLPOP, BZPOPMIN and similar commands, kept on the shard of their keys.
///
/// A waiting client needs no thread, timer or message. Each key has a queue of clients in arrival
/// order. A change to such a key is recorded, and its queue is served once the command that made
/// the change is done.
package struct WaitingClients {
    /// The memory for a key besides its name: its queue, and the arrays and table slots around it.
    static let keyBytes = 256
    /// A blocked command that takes no more memory than this is never refused.
    static let shortBytesMax = 8 * 1024
    /// A client with more keys leaves its queues in a later turn, because thousands of clients may
    /// leave at once. A turn takes about `purgedKeysPerTurn` keys out.
    private static let fewKeysMax = 16
    private static let purgedKeysPerTurn = 1024

    private var clients: [UInt64: WaitingClient] = [:]
    /// The clients' IDs for each key. They ascend, so a binary search finds one.
    private var queues: [WaitingKey: [UInt64]] = [:]
    /// Clients that are gone, and whose IDs are still in `queues`.
    private var departed: [(id: UInt64, client: WaitingClient)] = []
    private var ids: [ReplyAddress: UInt64] = [:]
    private var nextID: UInt64 = 0
    /// Deadlines, the latest first, so that expired ones are removed from the end.
    private var deadlines: [(ms: UInt64, id: UInt64)] = []
    /// Keys that have changed since the queues were served.
    private var changed = KeyLine()
    /// Changed keys for which a turn had no time.
    private var postponed = KeyLine()
    /// Changed keys that are in the line for a lock.
    private var lockedKeys = Set<WaitingKey>()
    /// The streams for whose readers a turn had too little time.
    private var pausedReaders: [WaitingKey: ReaderProgress] = [:]
    /// A loop is serving the changed keys. The commands that it runs must not start another.
    private var isServing = false

    private struct ReplyAddress: Hashable {
        let caller: Int
        let ticket: UInt64
    }

    private struct ReaderProgress {
        var lastID: UInt64 = 0
        /// The stream has changed since the first reader looked at it.
        var isOutdated = false
    }

    package init() {}

    var isEmpty: Bool { clients.isEmpty }
    var all: some Sequence<WaitingClient> { clients.values }
    var hasChanged: Bool { !changed.isEmpty }
    var hasWorkForNextTurn: Bool { !postponed.isEmpty || !departed.isEmpty }

    package subscript(id: UInt64) -> WaitingClient? { clients[id] }

    /// Adds a client. A client that was woken but got no element keeps its position in the queue.
    package mutating func add(_ client: WaitingClient) {
        let address = ReplyAddress(caller: client.caller, ticket: client.ticket)
        if let id = ids[address] {
            clients[id]?.isWoken = false
            return
        }
        // Otherwise clients could come and go faster than the turns purge them.
        purgeDepartedClients(keysMax: client.keys.count)
        let id = nextID
        nextID += 1
        ids[address] = id
        clients[id] = client
        for key in client.keys where queues[key]?.last != id {
            queues[key, default: []].append(id)
        }
        guard client.untilMs > 0 else { return }
        let deadline = (client.untilMs, id)
        deadlines.insert(deadline, at: deadlines.partitionPoint { $0 <= deadline })
    }

    @discardableResult
    package mutating func remove(caller: Int, ticket: UInt64) -> WaitingClient? {
        guard let id = ids[ReplyAddress(caller: caller, ticket: ticket)] else { return nil }
        return remove(id: id)
    }

    @discardableResult
    mutating func remove(id: UInt64) -> WaitingClient? {
        guard let client = clients.removeValue(forKey: id) else { return nil }
        ids[ReplyAddress(caller: client.caller, ticket: client.ticket)] = nil
        if client.untilMs > 0 {
            deadlines.remove(at: deadlines.partitionPoint { $0 <= (client.untilMs, id) })
        }
        if client.keys.count > Self.fewKeysMax {
            departed.append((id, client))
        } else {
            removeFromQueues(id: id, client: client)
        }
        return client
    }

    /// Takes clients that are gone out of their queues, until about `keyCount` keys are done.
    private mutating func purgeDepartedClients(keysMax keyCount: Int) {
        var left = keyCount
        while left > 0, let (id, client) = departed.popLast() {
            removeFromQueues(id: id, client: client)
            left -= client.keys.count
        }
    }

    private mutating func removeFromQueues(id: UInt64, client: WaitingClient) {
        for key in client.keys {
            guard let index = queues.index(forKey: key) else { continue }
            Self.remove(id: id, from: &queues.values[index])
            if queues.values[index].isEmpty {
                queues.remove(at: index)
                pausedReaders[key] = nil
            } else if client.isWoken {
                // The element that this client was woken for may now go to another client.
                markChanged(key)
            }
        }
    }

    private static func remove(id: UInt64, from queue: inout [UInt64]) {
        let index = queue.partitionPoint { $0 >= id }
        // A command may name a key twice.
        guard index < queue.count, queue[index] == id else { return }
        queue.remove(at: index)
        // The clients that stay do not pay for the memory of a queue that was long.
        if queue.capacity > 8 * (queue.count + 1) { queue = queue.map { $0 } }
    }

    /// False: the client's shard was woken before, and has not answered yet.
    package mutating func wake(id: UInt64) -> Bool {
        guard clients[id]?.isWoken == false else { return false }
        clients[id]?.isWoken = true
        return true
    }

    // MARK: Keys

    /// Records that a key has changed.
    package mutating func markChanged(_ key: WaitingKey) {
        guard queues[key] != nil else { return }
        if !pausedReaders.isEmpty { pausedReaders[key]?.isOutdated = true }
        changed.append(key)
    }

    mutating func markAllChanged() {
        for key in Array(queues.keys) { markChanged(key) }
    }

    package mutating func popChangedKey() -> WaitingKey? { changed.popFirst() }

    /// False: the keys are being served already.
    mutating func beginServing() -> Bool { !exchange(&isServing, with: true) }

    /// The `skipped` keys could not be served yet, so they stay changed.
    mutating func endServing(skipped: [WaitingKey]) {
        for key in skipped { markChanged(key) }
        isServing = false
    }

    /// Sets the changed keys aside until the next turn, and behind them one that is half served.
    package mutating func postponeChangedKeys(and unfinished: WaitingKey?) {
        if let unfinished { changed.append(unfinished) }
        postponed.takeAll(from: &changed)
    }

    @inline(__always)
    package mutating func beginTurn() {
        if !departed.isEmpty { purgeDepartedClients(keysMax: Self.purgedKeysPerTurn) }
        if !postponed.isEmpty { changed.takeAll(from: &postponed) }
    }

    package func clientIDs(waitingFor key: WaitingKey) -> [UInt64] { queues[key] ?? [] }

    /// Whether all clients of a key only read, as XREAD does.
    func hasOnlyReaders(_ key: WaitingKey) -> Bool {
        clientIDs(waitingFor: key).allSatisfy { clients[$0]?.onlyReads != false }
    }

    // MARK: Locks

    /// False: the key is in line already.
    mutating func beginLockWait(of key: WaitingKey) -> Bool { lockedKeys.insert(key).inserted }

    mutating func endLockWait(of key: WaitingKey) {
        lockedKeys.remove(key)
        markChanged(key)
    }

    mutating func beginLockWait(id: UInt64) { clients[id]?.isInLineForLocks = true }

    /// The client was passed over meanwhile, so any of its keys may have something for it.
    mutating func endLockWait(id: UInt64) {
        clients[id]?.isInLineForLocks = false
        for key in clients[id]?.keys ?? [] { markChanged(key) }
    }

    // MARK: Readers of streams

    /// A reader that finds nothing stays in the queue. So a later turn goes on behind it, or the
    /// last readers of a long queue would never be reached.
    package func remainingReaders(of key: WaitingKey) -> ArraySlice<UInt64> {
        let all = clientIDs(waitingFor: key)
        guard let progress = pausedReaders[key] else { return all[...] }
        return all.dropFirst(all.partitionPoint { $0 > progress.lastID })
    }

    package mutating func pauseReaders(of key: WaitingKey, after id: UInt64) {
        if queues[key] != nil { pausedReaders[key, default: ReaderProgress()].lastID = id }
    }

    package mutating func finishReaders(of key: WaitingKey) {
        if pausedReaders.removeValue(forKey: key)?.isOutdated == true { markChanged(key) }
    }

    // MARK: Time

    var nextDeadlineMs: UInt64? { deadlines.last?.ms }

    /// Removes and returns the next client that has timed out.
    package mutating func popTimedOutClient(at nowMs: UInt64) -> WaitingClient? {
        guard let last = deadlines.last, last.ms <= nowMs else { return nil }
        return remove(id: last.id)
    }
}

/// Keys in the order of their arrival. Each is there once, however often it changes.
private struct KeyLine {
    private var keys: ArraySlice<WaitingKey> = []
    private var members = Set<WaitingKey>()

    var isEmpty: Bool { keys.isEmpty }

    mutating func append(_ key: WaitingKey) {
        if members.insert(key).inserted { keys.append(key) }
    }

    mutating func popFirst() -> WaitingKey? {
        guard let key = keys.popFirst() else { return nil }
        members.remove(key)
        // A line that was long gives its memory back.
        if keys.isEmpty, members.capacity > 64 { self = KeyLine() }
        return key
    }

    mutating func takeAll(from other: inout KeyLine) {
        if isEmpty { return swap(&self, &other) }
        while let key = other.popFirst() { append(key) }
    }
}

extension Array {
    /// The first index whose element passes the test, or `count`. All later elements must pass too.
    fileprivate func partitionPoint(where predicate: (Element) -> Bool) -> Int {
        var low = 0
        var high = count
        while low < high {
            let middle = (low + high) / 2
            if predicate(self[middle]) { high = middle } else { low = middle + 1 }
        }
        return low
    }
}
