import Keyspace
import Safety
import Testing

@Suite("Searches in a collection") struct MemberSearchTests {
    /// Distinct names in order. They share their ends, and have bytes that look like lengths.
    private func makeNames(_ count: Int, _ dice: inout Dice) -> [[UInt8]] {
        var names: Set<[UInt8]> = [[]]
        let alphabet: [UInt8] = [0, 1, 2, 97, 240, 255]
        while names.count < count {
            let head = (0..<dice.roll(9)).map { _ in alphabet[dice.roll(alphabet.count)] }
            let tail =
                dice.roll(20) == 0 ? [235, 240, 600][dice.roll(3)] : [0, 0, 8][dice.roll(3)]
            names.insert(head + [UInt8](repeating: 2, count: tail))
        }
        return names.sorted { $0.lexicographicallyPrecedes($1) }
    }

    private func value(of name: [UInt8], in members: Members) -> [UInt8]? {
        guard let member = members.find(name.bytes) else { return nil }
        return Array(member.value)
    }

    private func firstName(from name: [UInt8], in members: Members) -> [UInt8]? {
        guard let member = members.firstMember(from: name.bytes) else { return nil }
        return Array(member.name)
    }

    @Test(arguments: [ValueKind.set, .hash, .sortedSet], [6, 100, 3000])
    func `find the names that were added, and no others`(kind: ValueKind, count: Int) {
        var dice = Dice(UInt64(count))
        let names = makeNames(count, &dice)
        var model: [[UInt8]: [UInt8]] = [:]
        var buffer = MemberBuffer()
        buffer.reset(to: kind, seed: 1)
        for name in names where dice.roll(2) == 0 {
            let length = kind == .hash ? [0, 5, 5, 300][dice.roll(4)] : 0
            let value = [UInt8](repeating: 2, count: length)
            buffer.put(
                name.bytes, value: value.bytes, score: Double(dice.roll(600)),
                expiresAtMs: Int64(dice.roll(2)), isNew: true)
            model[name] = value
        }
        let members = buffer.members
        let wrong = names.filter { value(of: $0, in: members) != model[$0] }
        #expect(wrong == [] && members.count == model.count)
    }

    @Test(arguments: [6, 100, 12000], [1, 7])
    func `count the names before a bound`(count: Int, scores: Int) {
        var dice = Dice(UInt64(count))
        let names = makeNames(count, &dice)
        let kept = names.filter { _ in dice.roll(3) > 0 }
        var buffer = MemberBuffer()
        buffer.reset(to: .sortedSet, seed: 1)
        for rank in kept.indices.sorted(by: { $0 * 7919 % 10007 < $1 * 7919 % 10007 }) {
            let name = kept[rank]
            buffer.put(name.bytes, score: Double(rank * scores / kept.count))
        }
        let members = buffer.members
        var before = 0
        let wrong = names.filter { name in
            let first = before < kept.count ? kept[before] : nil
            let through = first == name ? before + 1 : before
            defer { before = through }
            return members.count(before: name.bytes, inclusive: false) != before
                || members.count(before: name.bytes, inclusive: true) != through
                || firstName(from: name, in: members) != first
                || first == name && Array(members.member(at: before).name) != name
        }
        #expect(wrong == [])
    }
}
