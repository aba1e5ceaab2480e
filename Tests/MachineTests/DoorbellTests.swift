import Glibc
import Testing

@testable import Machine

@Suite("Doorbell", .serialized) struct DoorbellTests {
    @Test func `a sleeper is woken exactly once per sleep`() {
        let doorbell = Doorbell()
        #expect(!doorbell.tryClaimWake())
        doorbell.markAsleep()
        #expect(doorbell.tryClaimWake())
        #expect(!doorbell.tryClaimWake())
        doorbell.markAsleep()
        doorbell.markAwake()
        #expect(!doorbell.tryClaimWake())
    }

    @Test(
        arguments: [
            (8, [], []), (8, [5, 0, 5], [0, 5]), (64, [63], [63]), (65, [0], [0, 64]),
            (200, [71, 200 - 1, 8], [7, 71, 135, 199, 8, 72, 136]),
        ] as [(Int, [Int], [Int])])
    func `names each sender once, with the shards that share its bit`(
        shardCount: Int, senders: [Int], visits: [Int]
    ) {
        let doorbell = Doorbell()
        for sender in senders { doorbell.ring(from: sender) }
        #expect(doorbell.hasRung == !senders.isEmpty)
        #expect(Array(doorbell.takeSenders().shards(of: shardCount)) == visits)
        #expect(!doorbell.hasRung && doorbell.takeSenders().isEmpty)
    }

    /// Few messages are under way, so the shards fall asleep all the time. Each message is the only
    /// reason for the next one. So a lost ring or wake-up leaves a shard asleep for ever.
    @Test(arguments: [(2, 1), (3, 2), (4, 9), (70, 5)])
    func `messages that hop between sleeping shards all arrive`(shardCount: Int, messageCount: Int)
        throws
    {
        let hopCount = 60_000 / messageCount
        let node = try Node(shardCount: shardCount)
        for message in 0..<messageCount {
            node.send(hopsLeft: hopCount, from: message % shardCount)
        }
        var ended = 0
        try node.runShards(from: 0) {
            while ended < messageCount, node.waitForOneEnd() { ended += 1 }
            for pipe in node.pipes { close(pipe.writeEnd) }
        }
        for pipe in node.pipes { close(pipe.readEnd) }
        node.ends.destroy()
        #expect(ended == messageCount)
    }

    /// Shards that follow the protocol of `Doorbell`, and sleep on a pipe.
    private struct Node: Sendable {
        let doorbells: [Doorbell]
        let pipes: [Pipe]
        /// Gets a byte for each message that has made all its hops.
        let ends = Pipe()
        private let mailboxes: [(writer: Mailbox.Writer, reader: Mailbox.Reader)]

        init(shardCount: Int) throws {
            doorbells = (0..<shardCount).map { _ in Doorbell() }
            pipes = (0..<shardCount).map { _ in Pipe() }
            mailboxes = try (0..<shardCount * shardCount).map { _ in
                let mailbox = try Mailbox(capacity: 1024)
                return (mailbox.writer, mailbox.reader)
            }
        }

        func send(hopsLeft: Int, from shard: Int) {
            guard hopsLeft > 0 else { return ends.ring() }
            let count = doorbells.count
            let target = (shard + 1 + (hopsLeft * 7919) % (count - 1)) % count
            let writer = mailboxes[shard * count + target].writer
            writer.reserve(8)!.storeBytes(of: hopsLeft, as: Int.self)
            writer.publish()
            doorbells[target].ring(from: shard)
            if doorbells[target].tryClaimWake() { pipes[target].ring() }
        }

        /// Gives each shard a thread, calls `meanwhile`, and waits for the threads.
        func runShards(from shard: Int, meanwhile: () -> Void) throws {
            guard shard < doorbells.count else { return meanwhile() }
            let thread = try Thread.start(name: "shard") { run(shard: shard) }
            try runShards(from: shard + 1, meanwhile: meanwhile)
            thread.join()
        }

        /// Runs until its pipe is closed. Like a shard in a long turn, it leaves messages unread.
        func run(shard: Int) {
            let doorbell = doorbells[shard]
            var byte: UInt8 = 0
            while true {
                doorbell.markAsleep()
                if !doorbell.hasRung, read(pipes[shard].readEnd, &byte, 1) == 0 { return }
                doorbell.markAwake()
                for sender in doorbell.takeSenders().shards(of: doorbells.count) {
                    let reader = mailboxes[sender * doorbells.count + shard].reader
                    guard let hopsLeft = reader.next()?.load(as: Int.self) else { continue }
                    reader.releaseReadMessages()
                    if !reader.isEmpty { doorbell.ring(from: sender) }
                    send(hopsLeft: hopsLeft - 1, from: shard)
                }
            }
        }

        func waitForOneEnd() -> Bool {
            var watched = pollfd(fd: ends.readEnd, events: Int16(POLLIN), revents: 0)
            guard poll(&watched, 1, 120_000) == 1 else { return false }
            ends.wait()
            return true
        }
    }
}
