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

        @inlinable static var flush: Self { Self(rawValue: 1 << 0) }
        fileprivate static var cork: Self { Self(rawValue: 1 << 1) }
        fileprivate static var frames: Self { Self(rawValue: 1 << 2) }
    }
}

/// Connections with output to send after the commit point.
@usableFromInline package struct FlushQueue: ~Copyable {
    private let slots: ImmortalArray<ConnectionSlot>
    /// Only this type uses it. It is not private because other modules inline `append`.
    @usableFromInline var numbers: IndexQueue

    init(of slots: ImmortalArray<ConnectionSlot>) throws(SystemError) {
        numbers = try IndexQueue(capacity: slots.count)
        self.slots = slots
    }

    @inlinable package var count: Int { @inline(__always) get { numbers.count } }

    @inlinable @inline(__always)
    func contains(_ connection: Connection) -> Bool {
        connection.slot.value.queueMarks.contains(.flush)
    }

    @inlinable @inline(__always)
    mutating func append(_ connection: Connection) {
        guard !contains(connection) else { return }
        connection.slot.value.queueMarks.formUnion(.flush)
        numbers.append(connection.number)
    }

    @inline(__always)
    mutating func popFirst() -> Connection? {
        guard let number = numbers.popFirst() else { return nil }
        let connection = Connection(slots, number)
        connection.slot.value.queueMarks.subtract(.flush)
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
    private let slots: ImmortalArray<ConnectionSlot>
    private var numbers: IndexQueue
    /// nil while the queue is empty.
    private(set) var dueMs: UInt64?

    init(of slots: ImmortalArray<ConnectionSlot>) throws(SystemError) {
        numbers = try IndexQueue(capacity: slots.count)
        self.slots = slots
    }

    @inline(__always)
    func isDue(atMs nowMs: UInt64) -> Bool {
        guard let dueMs else { return false }
        return nowMs >= dueMs
    }

    mutating func append(_ connection: Connection, atMs nowMs: UInt64) {
        guard !connection.slot.value.queueMarks.contains(.cork) else { return }
        connection.slot.value.queueMarks.formUnion(.cork)
        numbers.append(connection.number)
        if dueMs == nil { dueMs = nowMs + ShardSettings.corkedMs }
    }

    mutating func popFirst() -> Connection? {
        guard let number = numbers.popFirst() else { return nil }
        let connection = Connection(slots, number)
        invariant(
            connection.slot.value.queueMarks.contains(.cork),
            "the cork queue has an unmarked connection")
        connection.slot.value.queueMarks.subtract(.cork)
        if numbers.count == 0 { dueMs = nil }
        return connection
    }
}

/// HTTP/2 connections with frames to send, and proxied sessions whose flows have something to do.
struct FrameQueue: ~Copyable {
    private let slots: ImmortalArray<ConnectionSlot>
    private var numbers: IndexQueue

    init(of slots: ImmortalArray<ConnectionSlot>) throws(SystemError) {
        numbers = try IndexQueue(capacity: slots.count)
        self.slots = slots
    }

    var count: Int { @inline(__always) get { numbers.count } }

    @inline(__always)
    mutating func append(_ connection: Connection) {
        guard !connection.slot.value.queueMarks.contains(.frames) else { return }
        connection.slot.value.queueMarks.formUnion(.frames)
        numbers.append(connection.number)
    }

    mutating func popFirst() -> Connection? {
        guard let number = numbers.popFirst() else { return nil }
        let connection = Connection(slots, number)
        invariant(
            connection.slot.value.queueMarks.contains(.frames),
            "the frame queue has an unmarked connection")
        connection.slot.value.queueMarks.subtract(.frames)
        return connection
    }
}
