import Testing

@testable import ShardRuntime

@Suite struct `The parts of the transport` {
    private typealias Listener = ListeningSockets.Listener

    @Test
    func `sockets get slots beside each other, and the streams' slots when no others are left`()
        throws
    {
        let run = UInt32(FreeSlots.streamRunSlots)
        var slots = try FreeSlots(count: Int(run) + 2)
        let taken = [false, true, false, false].map { slots.acquire(isStream: $0) }
        #expect(taken == [0, 1, run + 1, 2])
    }

    @Test func `the slot that was freed last is taken first`() throws {
        var slots = try FreeSlots(count: 2)
        let taken = (0..<3).map { _ in slots.acquire(isStream: false) }
        slots.release(0)
        slots.release(1)
        let again = slots.acquire(isStream: true)
        #expect(taken == [0, 1, nil])
        #expect(again == 1)
    }

    @Test func `listeners are cancelled once, and each is closed once`() {
        var listeners = ListeningSockets()
        listeners.add(7, as: 0)
        let stops = [listeners.stop(), listeners.stop()]
        let closed = [listeners.remove(0), listeners.remove(0)]
        #expect(stops == [.init(cancel: [Listener(number: 0, fd: 7)]), .init()])
        #expect(closed == [7, nil])
    }

    @Test func `a paused listener is closed at once, and the others are cancelled`() {
        var listeners = ListeningSockets()
        listeners.add(7, as: 0)
        listeners.add(8, as: 2)
        listeners.pause(0, untilMs: 100)
        #expect(!listeners.isRetryDue(atMs: 99) && listeners.isRetryDue(atMs: 100))
        let stop = listeners.stop()
        #expect(stop.close == [Listener(number: 0, fd: 7)])
        #expect(stop.cancel == [Listener(number: 2, fd: 8)])
        #expect(!listeners.isRetryDue(atMs: 100))
    }

    @Test func `only the listener that was paused accepts again`() {
        var listeners = ListeningSockets()
        listeners.add(7, as: 0)
        listeners.add(8, as: 2)
        listeners.pause(0, untilMs: 100)
        let resumed = listeners.resume()
        #expect(resumed == [Listener(number: 0, fd: 7)])
        #expect(listeners.retryMs == nil)
    }

    @Test func `a drain visits each connection once, over several turns`() {
        let perTurn = UInt32(Drain.connectionsPerTurnMax)
        var drain = Drain()
        drain.begin(visiting: 0..<perTurn + 1)
        let turns = [drain.takeNextConnections(), drain.takeNextConnections()]
        #expect(turns == [0..<perTurn, perTurn..<perTurn + 1])
        #expect(!drain.hasUnvisitedConnections)
    }

    @Test func `a new client makes the old process wait again before it drains`() {
        let quietMs = FirstRequestWait.quietMs
        var wait = FirstRequestWait()
        let scans = [(false, 0), (true, 100), (false, quietMs), (false, 2 * quietMs)]
        let isOver = scans.map { wait.didScan(expectsRequests: $0, atMs: $1) }
        #expect(isOver == [false, false, false, true])
        #expect(!wait.isScanDue(atMs: 3 * quietMs))
    }

    @Test func `each turn has a new budget for compression`() {
        var budget = CompressionBudget()
        var isSpent = [budget.isSpent(inTurn: 1)]
        budget.didCompress(bytes: ShardSettings.compressedBytesPerTurn)
        isSpent += [budget.isSpent(inTurn: 1), budget.isSpent(inTurn: 2)]
        #expect(isSpent == [false, true, false])
    }

    @Test func `the heap is trimmed only after frames were freed`() {
        var release = MemoryRelease()
        release.didFindUnusedMemory(atMs: 0)
        release.didFreeFrames()
        let trims = [
            release.finish(atMs: 1000, hasMore: true), release.finish(atMs: 2000, hasMore: false),
        ]
        #expect(trims == [true, false])
        #expect(release.dueMs == nil)
    }

    @Test func `buffers are counted again until their sum stops changing`() {
        var charges = BufferCharges()
        var needsTimer = [charges.didCount(bytes: 10), charges.didCount(bytes: 20)]
        charges.recountIsDue()
        needsTimer.append(charges.didCount(bytes: 20))
        #expect(needsTimer == [true, false, false])
        #expect(charges.mayBeStale)
    }

    @Test func `a send of the handshake does not complete the connection's own send`() {
        var sends = EncryptedSends()
        var completes = [sends.didStart(isComplete: false)]
        sends.didEncryptOwnSend()
        completes += [sends.didComplete(), sends.didStart(isComplete: false), sends.didComplete()]
        #expect(completes == [false, false, false, true])
    }

    @Test func `a socket with TLS is shut down once, after its last send`() {
        var sends = EncryptedSends()
        _ = sends.didStart(isComplete: false)
        sends.shutDownWhenSent()
        var isDue = [sends.takeDueShutdown()]
        _ = sends.didComplete()
        isDue += [sends.takeDueShutdown(), sends.takeDueShutdown()]
        #expect(isDue == [false, true, false])
    }
}
