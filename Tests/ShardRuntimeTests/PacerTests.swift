import Pools
import Testing

@testable import ShardRuntime

@Suite("Pacing") struct PacerTests {
    /// A connection that always has more to send.
    private struct Client {
        var tenant = Tenant.user(1)
        var shard = 0
        var sendBytes = 65536
    }

    private let bandwidth = Bandwidth(bitsPerS: 100_000_000, drainMs: 0)

    /// Each client's percentage of the link during a second. Each shard has a turn every `turnUs`.
    private func percentages(_ clients: [Client], turnUs: [UInt64] = [100]) -> [Double] {
        let pacers = turnUs.map { _ in Pacer(bandwidth, shardCount: turnUs.count) }
        var sent = clients.map { _ in 0 }
        for (connection, client) in clients.enumerated() {
            pacers[client.shard].resetAccount(of: UInt32(connection))
        }
        for us in stride(from: UInt64(0), to: 1_000_000, by: 50) {
            let nowNs = 1_000_000_000 + us * 1000
            for (shard, pacer) in pacers.enumerated() where us % turnUs[shard] == 0 {
                while let (sender, bytes) = pacer.nextSender(atNs: nowNs),
                    case .connection(let connection) = sender
                {
                    pacer.spendBudget(
                        Bandwidth.wireBytes(forPayload: pacer.grantCredit(bytes, to: connection)))
                }
                for (connection, client) in clients.enumerated() where client.shard == shard {
                    while let count = pacer.admittedBytes(
                        requested: client.sendBytes, of: UInt32(connection), for: client.tenant,
                        atNs: nowNs)
                    {
                        pacer.countSend(count)
                        sent[connection] += Bandwidth.wireBytes(forPayload: count)
                    }
                }
                pacer.endTurn(atNs: nowNs)
            }
        }
        return sent.map { 100 * Double($0) / Double(bandwidth.bytesPerS) }
    }

    @Test(arguments: [100, 1000, 2000] as [UInt64])
    func `one client gets nearly the whole link`(turnUs: UInt64) {
        #expect((94...98).contains(percentages([Client()], turnUs: [turnUs])[0]))
    }

    @Test func `a tenant gains nothing from more connections`() {
        let parts = percentages([Client(tenant: .user(2))] + Array(repeating: Client(), count: 20))
        #expect((40...56).contains(parts[0]))
    }

    @Test func `backends get as much as all users together`() {
        let users = (1...20).map { Client(tenant: .user($0)) }
        #expect((40...56).contains(percentages([Client(tenant: .backend)] + users)[0]))
    }

    @Test func `a shard with many turns does not starve one with few`() {
        let parts = percentages([Client(), Client(shard: 1)], turnUs: [50, 1000])
        #expect(parts[1] > 35 && parts[0] + parts[1] < 98)
    }

    @Test func `a flood of short sends leaves a part for long ones`() {
        let parts = percentages([Client()] + Array(repeating: Client(sendBytes: 1000), count: 20))
        #expect((20...30).contains(parts[0]) && parts.reduce(0, +) < 98)
    }

    @Test func `clients that have saved their credit can't spend it all at once`() {
        let pacer = Pacer(bandwidth, shardCount: 1)
        for connection in UInt32(0)..<100 {
            pacer.resetAccount(of: connection)
            pacer.grantCredit(65536, to: connection)
        }
        pacer.endTurn(atNs: 0)
        for connection in UInt32(0)..<100 {
            pacer.countSend(
                pacer.admittedBytes(requested: 32768, of: connection, for: .user(1), atNs: 0) ?? 0)
        }
        pacer.endTurn(atNs: 0)
        #expect((32768..<200_000).contains(bandwidth.sentBytes))
    }

    @Test func `the next connection in a slot inherits no turn and no credit`() {
        let pacer = Pacer(bandwidth, shardCount: 1)
        pacer.resetAccount(of: 0)
        #expect(pacer.admittedBytes(requested: 65536, of: 0, for: .user(1), atNs: 0) == nil)
        pacer.grantCredit(100, to: 0)
        pacer.resetAccount(of: 0)
        #expect(pacer.credit(of: 0) == 0)
        #expect(pacer.nextSender(atNs: 0)?.bytes == nil)
        #expect(pacer.dueNs == nil)
    }
}
