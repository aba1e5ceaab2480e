import Pools
import Testing

@testable import Monitoring

private let mib = 1 << 20
private let (mallory, office, alice) = (Tenant.address(1), Tenant.address(2), Tenant.address(3))

@Suite struct `Shedding load` {
    private var shedding = LoadShedding(limitBytes: 512 * mib, shardCount: 2)

    @discardableResult
    private mutating func sample(freeMiB: Int, at nowMs: UInt64, leaks: Bool = true) -> UInt64 {
        shedding.sample(freeBytes: freeMiB * mib, suspectsLeak: leaks, nowMs: nowMs) - nowMs
    }

    private mutating func report(_ counts: [Tenant: Int], ofShard shard: Int) {
        shedding.reportConnections(counts.mapValues { .init(connections: $0) }, ofShard: shard)
    }

    private mutating func admitted(of count: Int, from address: Tenant) -> Int {
        (0..<count).count { _ in shedding.admitConnection(from: address) }
    }

    @Test(
        arguments: [(32, .none), (31, .refusing), (15, .closing), (7, .critical), (-1, .critical)]
            as [(Int, LoadShedding.Level)])
    mutating func `the level rises as memory runs out`(_ free: Int, _ level: LoadShedding.Level) {
        sample(freeMiB: free, at: 1000)
        #expect(shedding.level == level)
    }

    @Test mutating func `samples come sooner the less is free`() {
        let periods = [10_000, 224, 32, 0].map { sample(freeMiB: $0, at: 1000) }
        #expect(periods == [500, 50, 2, 1])
    }

    @Test mutating func `in a leak, only the addresses with the most connections are refused`() {
        sample(freeMiB: 20, at: 1000)
        report([mallory: 1000, office: 200], ofShard: 0)
        report([mallory: 1000, office: 200, alice: 1], ofShard: 1)
        let counts = [mallory, office, alice].map { admitted(of: 10, from: $0) }
        #expect(counts == [0, 10, 10])
        report([office: 200], ofShard: 0)
        report([office: 200, alice: 1], ofShard: 1)
        #expect([mallory, office, alice].map(shedding.isAboveShare) == [false, true, false])
    }

    @Test mutating func `an office with many light connections outlasts a few heavy ones`() {
        sample(freeMiB: 12, at: 1000, leaks: false)
        let honest = LoadShedding.Usage(connections: 500, bytes: 15 * mib)
        let heavy = LoadShedding.Usage(connections: 30, bytes: 40 * mib)
        shedding.reportConnections([office: honest, mallory: heavy], ofShard: 0)
        let counts = [mallory, office].map { admitted(of: 1000, from: $0) }
        #expect(counts == [0, 1000])
        shedding.reportConnections([office: honest], ofShard: 0)
        #expect(!shedding.isAboveShare(office))
    }

    @Test mutating func `when memory is all but gone, no account is trusted`() {
        sample(freeMiB: 20, at: 1000, leaks: false)
        report([mallory: 1000], ofShard: 0)
        #expect(!shedding.isAboveShare(mallory))
        sample(freeMiB: 7, at: 1001, leaks: false)
        #expect(shedding.isAboveShare(mallory))
    }

    @Test mutating func `an address that opens and closes is refused until it slows down`() {
        sample(freeMiB: 20, at: 1000)
        let first = admitted(of: 1000, from: mallory)
        sample(freeMiB: 20, at: 2000)
        let second = admitted(of: 1, from: mallory)
        sample(freeMiB: 20, at: 6000)
        let third = admitted(of: 1, from: mallory)
        #expect([first, second, third] == [64, 0, 1])
    }

    @Test mutating func `it ends a second after memory has returned`() {
        sample(freeMiB: 20, at: 1000)
        report([mallory: 1000], ofShard: 0)
        sample(freeMiB: 200, at: 1999)
        #expect(shedding.level == .refusing && shedding.isAboveShare(mallory))
        sample(freeMiB: 200, at: 2000)
        #expect(shedding.level == .none && !shedding.isAboveShare(mallory))
    }
}
