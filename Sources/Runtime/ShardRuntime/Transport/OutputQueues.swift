public import Machine
public import Safety

// The queues of connections whose output leaves at the end of a turn. Each queue sets and clears its
// own mark in the slot, so a connection is in it at most once. A connection stays in its queues when
// it closes, so the one that is taken out may be closed, or a new one in the same slot.

extension ConnectionSlot {
    /// The queues of this file that the slot is in.
    @usableFromInline struct QueueMarks: OptionSet {
        @usableFromInline let rawValue: UInt8

        @inlinable init(rawValue: UInt8) { self.rawValue = rawValue }

        static var flush: Self { Self(rawValue: 1 << 0) }
        static var cork: Self { Self(rawValue: 1 << 1) }
        static var frames: Self { Self(rawValue: 1 << 2) }
    }
}

/// Connections in the order in which they were added. No two queues may have the same mark.
@usableFromInline package struct OutputQueue: ~Copyable {
    private let slots: ImmortalArray<ConnectionSlot>
    // Only this type uses these two. They are not private because other modules inline `append`.
    @usableFromInline let mark: ConnectionSlot.QueueMarks
    @usableFromInline var numbers: IndexQueue

    init(
        of slots: ImmortalArray<ConnectionSlot>, mark: ConnectionSlot.QueueMarks
    ) throws(SystemError) {
        numbers = try IndexQueue(capacity: slots.count)
        self.slots = slots
        self.mark = mark
    }

    @inlinable package var count: Int { @inline(__always) get { numbers.count } }

    @inlinable @inline(__always)
    func contains(_ connection: Connection) -> Bool {
        connection.slot.value.queueMarks.contains(mark)
    }

    @inlinable @inline(__always)
    mutating func append(_ connection: Connection) {
        guard !contains(connection) else { return }
        connection.slot.value.queueMarks.formUnion(mark)
        numbers.append(connection.number)
    }

    @inline(__always)
    mutating func popFirst() -> Connection? {
        guard let number = numbers.popFirst() else { return nil }
        let connection = Connection(slots, number)
        invariant(contains(connection), "an output queue has an unmarked connection")
        connection.slot.value.queueMarks.subtract(mark)
        return connection
    }

    /// Lets the last `count` connections send first, in their order.
    @inlinable package mutating func moveToFront(last count: Int) {
        numbers.moveToFront(last: count)
    }
}

/// Connections whose short replies wait for the next ones, so that one send carries them all.
///
/// All of them are due together, when the first has waited for `ShardSettings.corkedMs`.
struct CorkQueue: ~Copyable {
    private var connections: OutputQueue
    /// nil while the queue is empty.
    private(set) var dueMs: UInt64?

    init(of slots: ImmortalArray<ConnectionSlot>) throws(SystemError) {
        connections = try OutputQueue(of: slots, mark: .cork)
    }

    @inline(__always)
    func isDue(atMs nowMs: UInt64) -> Bool {
        guard let dueMs else { return false }
        return nowMs >= dueMs
    }

    mutating func append(_ connection: Connection, atMs nowMs: UInt64) {
        connections.append(connection)
        if dueMs == nil { dueMs = nowMs + ShardSettings.corkedMs }
    }

    mutating func popFirst() -> Connection? {
        let connection = connections.popFirst()
        if connections.count == 0 { dueMs = nil }
        return connection
    }
}
