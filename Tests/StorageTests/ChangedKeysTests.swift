import Keyspace
import Testing

@testable import Storage

@Suite("Changed keys") struct ChangedKeysTests {
    private func append(_ reason: ChangedKey.Reason, _ key: String, to queue: inout ChangedKeys) {
        Array(key.utf8).withUnsafeBytes {
            queue.append(reason, for: $0.bytes, in: 7, of: .anonymous)
        }
    }

    private func drain(_ queue: inout ChangedKeys) -> [ChangedKey] {
        var all: [ChangedKey] = []
        while let changed = queue.popFirst() { all.append(changed) }
        return all
    }

    @Test func `come out in their order, even if one is added while they are read`() {
        var queue = ChangedKeys()
        append(.event(.new), "a", to: &queue)
        append(.filled, "b", to: &queue)
        let first = queue.popFirst()
        append(.changed(writer: 3), "c", to: &queue)
        let rest = drain(&queue)
        #expect(first?.reason == .event(.new))
        #expect(rest.map(\.reason) == [.filled, .changed(writer: 3)])
        #expect(rest.map(\.key) == [Array("b".utf8), Array("c".utf8)])
        #expect(queue.isEmpty)
    }

    @Test func `a full queue says so once, and takes keys again when it was read`() {
        var queue = ChangedKeys()
        let key = String(repeating: "k", count: 1024)
        for _ in 0..<2 * ChangedKeys.bytesMax / 1024 { append(.filled, key, to: &queue) }
        let all = drain(&queue)
        #expect(all.reduce(0) { $0 + $1.key.count } <= ChangedKeys.bytesMax)
        #expect(all.firstIndex { $0.reason == .overflow } == all.count - 1)
        append(.filled, key, to: &queue)
        #expect(drain(&queue).map(\.reason) == [.filled])
    }
}
