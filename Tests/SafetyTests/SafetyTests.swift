import Safety
import Testing

@Suite struct `Checked slots and spans` {
    private final class Token {}

    @Test func `a value keeps its ID while the slab grows, and a free slot is reused`() {
        var slab = Slab<String>(countMax: 100, capacity: 1)
        let ids = (0...100).compactMap { slab.insert("value \($0)") }
        let values = ids.map { slab[$0] }
        #expect(values == (0..<100).map { "value \($0)" })

        let removed = slab.remove(ids[7])
        let isKept = slab.contains(ids[7])
        let reused = slab.insert("again")
        #expect(removed == "value 7")
        #expect(!isKept)
        #expect(reused == ids[7])
    }

    @Test func `a slab returns the memory of a burst once it is empty`() {
        var slab = Slab<Int>(countMax: 1000)
        var spare: [Int] = []
        for id in (0..<1000).compactMap({ slab.insert($0) }) {
            slab.remove(id)
            slab.shrinkIfEmpty()
            spare.append(slab.spareBytes)
        }
        #expect(spare.suffix(2) == [999 * 8, 0])
    }

    @Test func `a slab releases what it holds`() {
        weak var left: Token?
        do {
            var slab = Slab<Token>(countMax: 2)
            let ids = (0..<2).compactMap { _ in slab.insert(Token()) }
            left = slab[ids[1]]
            slab.remove(ids[0])
        }
        #expect(left == nil)
    }

    @Test func `a slot that was removed stops the process`() async {
        let end = await #expect(processExitsWith: .failure, observing: [\.standardErrorContent]) {
            var slab = Slab<Int>(countMax: 1)
            let id = slab.insert(1)!
            slab.remove(id)
            slab[id] = 2
        }
        let output = text(end?.standardErrorContent)
        #expect(output.contains("a slot of a slab is not in use"))
    }

    @Test func `a byte outside a span stops the process`() async {
        let end = await #expect(processExitsWith: .failure, observing: [\.standardErrorContent]) {
            print("abc".withBytes { $0[3] })
        }
        let output = text(end?.standardErrorContent)
        #expect(output.contains("an index is out of range"))
    }

    @Test(arguments: ["", "a", "ab", "b", "é"], ["", "a", "ab", "b", "é"])
    func `spans compare as arrays do`(_ one: String, _ other: String) {
        let left = Array(one.utf8)
        let right = Array(other.utf8)
        let order = left.bytes.compare(right.bytes)
        let isEqual = left.bytes.equals(right.bytes)
        let begins = left.bytes.begins(with: right.bytes)
        #expect((order < 0) == left.lexicographicallyPrecedes(right))
        #expect(isEqual == (left == right))
        #expect(begins == left.starts(with: right))
    }

    private func text(_ bytes: [UInt8]?) -> String { String(decoding: bytes ?? [], as: UTF8.self) }
}
