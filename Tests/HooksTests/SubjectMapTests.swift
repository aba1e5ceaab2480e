import Testing

@testable import Hooks

@Suite("A map of keys that grows without a pause") struct SubjectMapTests {
    private func subject(_ number: Int) -> Subject { Subject(Array("inbox/\(number)".utf8)) }

    @Test(arguments: [3, 2048, 2049, 20_000])
    func `it behaves as a dictionary, before and after it splits`(_ count: Int) {
        var map = SubjectMap<Int>()
        for number in 0..<count { map[subject(number)] = -1 }
        for number in 0..<count { map[subject(number)] = number }
        #expect(map.count == count)
        #expect(map.values.sorted() == Array(0..<count))
        #expect(map[subject(count)] == nil)

        map[subject(0)] = nil
        #expect(map.removeValue(forKey: subject(0)) == nil)
        #expect(map.removeValue(forKey: subject(1)) == 1)
        #expect(map.count == count - 2)
        #expect((2..<count).allSatisfy { map[subject($0)] == $0 })
    }
}
