@testable import Cluster
import Keyspace
import Testing

@Suite("Messages between nodes") struct CodingTests {
    private static let batch: Batch = {
        let entry = Entry(
            key: [1], value: Array(repeating: 7, count: 40), stamp: Stamp(rawValue: 900),
            isTombstone: true)
        return Batch(
            origin: 3, epoch: 2, start: Start(after: Mark(1, 4), recovered: Mark(1, 5)),
            previous: 9, entries: [entry, entry], claim: Stamp(rawValue: 5),
            complete: Stamp(rawValue: 4), following: [1: 7, 2: 1], stored: Mark(2, 8),
            storedSequence: 77)
    }()

    @Test func `a batch arrives as it was sent`() {
        #expect(Batch(packed: Self.batch.packed) == Self.batch)
    }

    @Test func `a batch that was cut, made longer or is of a later version is none`() {
        let packed = Self.batch.packed
        for count in 0..<packed.count { #expect(Batch(packed: Array(packed[..<count])) == nil) }
        #expect(Batch(packed: packed + [0]) == nil)
        #expect(Batch(packed: [2] + packed.dropFirst()) == nil)
    }

    @Test func `a splice arrives as one, and its stored form has the value first`() {
        var splice = Entry(key: [], value: [1, 2], stamp: Stamp(rawValue: 9))
        splice.isSplice = true
        var packer = Packer()
        packer.put([splice])
        var (new, raw) = (Unpacker(packer.bytes), Unpacker(packer.bytes))
        #expect(new.readEntries() == [splice])
        _ = (raw.read(UInt32.self), raw.readStamp(), raw.readFlag(), raw.readBytes())
        #expect(raw.readBytes().isEmpty && raw.isValid)
    }

    @Test func `a count that cannot be takes no memory`() {
        var packer = Packer()
        packer.put(UInt32.max)
        var from = Unpacker(packer.bytes)
        #expect(from.readEntries().isEmpty && !from.isValid)
    }

    @Test func `a cluster expects its third member back, until force or the last member ends that`()
    {
        var membership = Membership()
        for number in 1...3 {
            #expect(!membership.expectsThree)
            let member = Membership.Member(
                origin: 0, nodeID: "", address: "n\(number)", engineAddress: "", engineName: "")
            _ = membership.add(member, at: 0)
        }
        var forced = membership
        forced.removeByForce([3], at: 0)
        #expect(!forced.expectsThree)
        membership.remove(3, at: 0)
        #expect(Membership(packed: membership.packed)?.expectsThree == true)
        membership.remove(2, at: 0)
        #expect(!membership.expectsThree)
    }

    @Test func `two nodes never have the same number, and a removed one's rests for a week`() {
        func node(_ address: String) -> Membership.Member {
            Membership.Member(
                origin: 0, nodeID: address, address: address, engineAddress: "", engineName: "")
        }
        let day: Int64 = 86_400_000
        var membership = Membership()
        for index in 1...3 {
            let added = membership.add(node("n\(index)"), at: 0)
            #expect(added?.origin == Origin(index))
        }
        // A new disk at an old address is a new member.
        #expect(membership.add(node("n2"), at: day)?.origin == 4)
        #expect(membership.origins == [1, 3, 4])
        #expect(membership.add(node("n5"), at: 2 * day)?.origin == 5)
        #expect(membership.add(node("n6"), at: 9 * day)?.origin == 2)
        #expect(Membership(packed: membership.packed) == membership)
    }
}
