import EmbeddedNode
@testable import ShardRuntime
import Storage
import Testing

/// Clients that wait in BLPOP, BLMOVE or XREAD.
@Suite("Blocked clients and locks") struct BlockedClientTests {
    @Test(arguments: [
        ("BLMOVE jobs locked LEFT LEFT 0", "job"), ("BLPOP locked jobs 0", "[jobs job]"),
    ])
    func `a blocked command waits while another of its keys is locked`(
        command: String, reply: String
    ) {
        let node = TestNode(shards: 1)
        let (worker, producer) = (node.connectRedis(), node.connectRedis())
        worker.call(command)
        let lock = node.lock("locked")
        #expect(producer.call("RPUSH jobs job") == "1")
        #expect(worker.reply == nil)
        lock.release()
        node.runUntilIdle()
        #expect(worker.reply == reply)
    }

    @Test func `a client that waits for a lock holds up no other client of its queue`() {
        let node = TestNode(shards: 1)
        let (first, second, producer) = (
            node.connectRedis(), node.connectRedis(), node.connectRedis()
        )
        first.call("BLPOP locked jobs mails 0")
        second.call("BLPOP jobs 0")
        let lock = node.lock("locked")
        producer.send("RPUSH mails mail", "RPUSH jobs job")
        node.runUntilIdle()
        #expect(first.reply == nil)
        lock.release()
        node.runUntilIdle()
        #expect(first.reply == "[mails mail]" && second.reply == "[jobs job]")
    }

    @Test func `the end of another lock hands out no element of an open transaction`() {
        let node = TestNode()
        let (jobs, other) = (node.key(onShard: 0), node.key(onShard: 0, prefix: "other"))
        let (worker, producer) = (node.connectRedis(), node.connectRedis(toShard: 1))
        worker.call("BLPOP \(jobs) 0")
        producer.send("MULTI", "RPUSH \(jobs) job", "SET \(node.key(onShard: 1)) 1", "EXEC")
        node.stepUntil { node.shards[0].inspect { $0.store.transactions.committed != .max } }
        node.shards[1].pause()
        let lock = node.lock(other)
        let reader = node.connectRedis()
        reader.call("GET \(other)")
        lock.release()
        node.runUntilIdle()
        #expect(reader.reply == "nil" && worker.reply == nil)
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(worker.reply == "[\(jobs) job]")
    }

    @Test func `readers that find nothing take several turns, and the last one is served`() {
        let node = TestNode(shards: 1)
        let readers = (0..<60).map { _ in node.connectRedis() }
        for reader in readers { reader.send("XREAD BLOCK 0 STREAMS news 9-9") }
        node.runUntilIdle()
        let (last, writer) = (node.connectRedis(), node.connectRedis())
        last.call("XREAD BLOCK 0 STREAMS news 0-0")
        node.slowDown(usPerClockReading: 1000)
        writer.send("XADD news 1-1 a b")
        node.stepUntil { writer.reply != nil }
        #expect(last.reply == nil)
        node.stepUntil { last.reply != nil }
        node.slowDown(usPerClockReading: 0.1)
        #expect(readers.allSatisfy { $0.reply == nil })
    }

    @Test func `a blocked client is disconnected when its API key expires`() {
        let node = TestNode()
        let made = node.connectLoggedIn().require(
            "POST /apikeys", #"{"name":"guest","expires_in_days":1}"#)
        node.advanceClock(ms: 86_400_000 - 50_000)
        let guest = node.connectRedis()
        #expect(guest.call("AUTH \(made?.json?["key"]?.string ?? "")") == "OK")
        guest.call("BLPOP jobs 0")
        node.run(forMs: 45_000)
        #expect(!guest.isClosed)
        node.run(forMs: 7000)
        #expect(guest.isClosed)
    }
}
