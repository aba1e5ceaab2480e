import Cluster
import Keyspace
import Testing

@Suite("An audit of the members' copies") struct AuditTests {
    private typealias Version = (stamp: UInt64, sum: UInt64)

    /// Audits one record, of which each member has a version or none. The horizon is 100.
    private func repairs(_ versions: [Version?], map: Placement? = nil) -> [String] {
        let bucket = Audit.bucketIndex(slot: 0, isSpread: map != nil)
        let members = versions.indices.map { Origin($0 + 1) }
        var audit = Audit(members: members, map: map, horizon: Stamp(rawValue: 100))
        var step = Audit.Step.query(.sums)
        while case .query(let question) = step {
            for (member, version) in zip(members, versions) {
                var sums = [UInt64](repeating: 0, count: Audit.buckets)
                var rows: [[UInt8]: Audit.Row] = [:]
                if let (stamp, sum) = version {
                    if stamp <= 100 { sums[Int(bucket)] = sum }
                    rows[[7]] = .init(bucket: bucket, stamp: Stamp(rawValue: stamp), sum: sum)
                }
                let reply = question == .sums ? Audit.Reply.sums(sums) : .rows(rows)
                let sent = AuditMessage.reply(id: 1, reply)
                #expect(AuditMessage.unpack(sent.packed(from: member))?.message == sent)
                step = audit.receive(reply, from: member) ?? step
            }
        }
        guard case .done(let repairs, _) = step else { return [] }
        return repairs.map {
            $0.source == $0.outlier
                ? "\($0.outlier) drops" : "\($0.outlier) takes from \($0.source)"
        }
    }

    @Test func `equal copies need nothing`() {
        #expect(repairs([(5, 1), (5, 1), (5, 1)]).isEmpty)
    }

    @Test func `the odd copy is replaced by the majority's`() {
        #expect(repairs([(5, 3), (5, 1), (5, 1)]) == ["1 takes from 2"])
        #expect(repairs([(5, 1), nil, (5, 1)]) == ["2 takes from 1"])
        #expect(repairs([nil, nil, (5, 1)]) == ["3 drops"])
    }

    @Test func `of two copies the newer one stays, and none is dropped`() {
        #expect(repairs([(5, 1), (6, 3)]) == ["1 takes from 2"])
        #expect(repairs([nil, (6, 3)]) == ["1 takes from 2"])
    }

    @Test func `a write that is still on its way is no difference`() {
        #expect(repairs([(101, 3), (5, 1), (5, 1)]).isEmpty)
        #expect(repairs([(101, 0), (5, 1), nil]).isEmpty)
    }

    @Test func `only the replicas of a group have a say`() {
        let group = Placement.Group(primary: 1, roles: [1: .serves, 2: .serves, 3: .gains])
        let map = Placement(number: 1, replicas: 2, groups: Array(repeating: group, count: 128))
        #expect(repairs([(5, 1), (5, 1), nil, nil, nil], map: map).isEmpty)
        #expect(repairs([(5, 1), nil, nil, nil, nil], map: map) == ["2 takes from 1"])
    }
}
