import Keyspace
import Safety
import Testing

@Suite("A consumer group's record") struct ConsumerGroupTests {
    private let position = ConsumerGroup.Position(lastID: LogID(.max, 2), entriesRead: nil)
    private let consumer = ConsumerGroup.Consumer(name: [97, 0], seenMs: 3)
    private let pending = ConsumerGroup.Pending(
        id: LogID(4, 5), consumer: [97, 0], deliveredMs: 6, deliveries: 7)

    private func makeRecord() -> MemberBuffer {
        var edits = GroupEdits()
        edits.replace(nil, with: position)
        edits.replace(nil, with: consumer)
        edits.replace(nil, with: pending)
        var record = MemberBuffer()
        record.reset(to: .sortedSet, seed: 1)
        let bytes = edits.bytes
        var offset = 0
        while let edit = MemberEdits.decodeEdit(bytes.bytes, kind: .sortedSet, at: &offset) {
            record.put(edit.member.name)
        }
        return record
    }

    @Test func `has the stored format`() {
        func number(_ last: UInt8) -> [UInt8] { [0, 0, 0, 0, 0, 0, 0, last] }
        let allOnes = [UInt8](repeating: 255, count: 8)
        let name: [UInt8] = [97, 0, 1, 0, 0]
        let parts: [[[UInt8]]] = [
            [[0], allOnes, number(2), allOnes],
            [[1], name, number(3), allOnes],
            [[2], number(4), number(5), number(6), number(7), [97, 0]],
            [[3], name, number(4), number(5)],
        ]
        let record = makeRecord()
        var stored: [[UInt8]] = []
        record.members.forEach(0..<record.count) { stored.append(Array($0.name)) }
        #expect(stored == parts.map { Array($0.joined()) })
        withExtendedLifetime(record) {}
    }

    @Test func `gives back what was written`() {
        let record = makeRecord()
        let group = ConsumerGroup(record.members)
        #expect(group.position == position)
        #expect(group.consumers == [consumer])
        #expect(group.consumer(named: [97, 0]) == consumer)
        #expect(group.consumer(named: [97]) == nil)
        #expect(group.pendingEntry(pending.id) == pending)
        #expect(group.pendingEntry(LogID(4, 4)) == nil)
        #expect(group.pendingRanks(from: pending.id, through: pending.id) == 2..<3)
        var owned: [ConsumerGroup.Pending] = []
        group.forEachPending(group.pendingRanks(of: consumer.name)) {
            owned.append($0)
            return true
        }
        #expect(owned == [pending])
        withExtendedLifetime(record) {}
    }
}
