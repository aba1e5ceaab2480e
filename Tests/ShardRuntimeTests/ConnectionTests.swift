import Machine
import Safety
import Testing

@testable import ShardRuntime

@Suite struct `A connection's slot` {
    private let slots: ImmortalArray<ConnectionSlot>

    init() throws { slots = try ImmortalArray(zeroes: 4) }

    private func open(_ number: UInt32) -> Connection {
        let connection = Connection(slots, number)
        connection.open()
        return connection
    }

    private func close(_ connection: Connection) {
        connection.beginClosing()
        connection.didClose()
    }

    @Test func `takes two cache lines`() {
        #expect(MemoryLayout<ConnectionSlot>.stride == 128)
    }

    @Test func `is free and waits for nothing while it is all zeros`() {
        let connection = Connection(slots, 0)
        #expect(connection.state == .free && connection.flags.isEmpty)
        #expect(!connection.isPaced && !connection.holdsHandshake)
        #expect(connection.signatureWait == .none && connection.osUser == .unchecked)
        #expect(connection.listener == .main)
    }

    /// A client that waited for the node to load was once taken for a client of the RESP listener.
    @Test func `has a bit of its own for each flag`() {
        let connection = open(0)
        let events: [() -> Void] = [
            connection.closeAfterReply, connection.markPeerEnded, connection.didBeginSend,
            { _ = connection.beginReceivePause() }, connection.markOverLimit,
            connection.beginLoadingWait, connection.beginUnframedReply, connection.deferReplies,
            connection.beginReplyWait, connection.didBlock, connection.beginClusterWait,
            { connection.isInputHeld = true }, connection.markLackingTLS, connection.didAwaitWrite,
            connection.didSubmitOrderedWrite, connection.expectTenant,
            { connection.logRefusals(true) },
        ]
        for (index, event) in events.enumerated() {
            event()
            #expect(connection.flags.rawValue.nonzeroBitCount == index + 1)
        }
        #expect(connection.enterScheduler())
        #expect(connection.flags.rawValue.nonzeroBitCount == events.count + 2)
    }

    @Test func `keeps the peer's end while more of a handshake is held`() {
        let connection = open(0)
        connection.holdHandshake()
        connection.holdEndBehindHandshake()
        connection.holdHandshake()
        #expect(connection.takeHeldHandshake() == .bytesAndEnd)
        #expect(!connection.holdsHandshake)
    }

    @Test func `waits either in the run queue or in the scheduler`() throws {
        var queue = try RunQueue(of: slots)
        let (queued, scheduled) = (open(0), open(1))
        queue.append(queued)
        #expect(!queued.enterScheduler())
        #expect(scheduled.enterScheduler())
        queue.append(scheduled)
        let popped = [queue.popFirst()?.number, queue.popFirst()?.number]
        #expect(popped == [0, nil])
        #expect(queued.resumption == .none && scheduled.resumption == .scheduled)
    }

    @Test func `is in each queue once, even if a new connection has taken it`() throws {
        var runnable = try RunQueue(of: slots)
        var dirty = try OutputQueue(of: slots, mark: .flush)
        var frames = try OutputQueue(of: slots, mark: .frames)
        for _ in 0..<2 {
            let connection = open(0)
            runnable.append(connection)
            dirty.append(connection)
            frames.append(connection)
            close(connection)
        }
        let counts = [runnable.count, dirty.count, frames.count]
        #expect(counts == [1, 1, 1])
    }

    @Test func `is uncorked when the first corked connection is due`() throws {
        var corked = try CorkQueue(of: slots)
        corked.append(open(0), atMs: 100)
        corked.append(open(1), atMs: 101)
        let dueMs = corked.dueMs
        #expect(dueMs == 100 + ShardSettings.corkedMs)
        while corked.popFirst() != nil {}
        let isDue = corked.isDue(atMs: .max)
        #expect(!isDue)
    }
}
