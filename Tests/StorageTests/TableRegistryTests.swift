import Keyspace
import Pools
import Testing

@testable import Storage

@Suite struct `The registry of tables` {
    private func number(
        _ registry: TableRegistry, _ name: String, adding: Bool, _ copy: inout Tables
    ) -> TableNumber? {
        Array(name.utf8).withUnsafeBytes {
            registry.number(of: $0.bytes, adding: adding, updating: &copy)
        }
    }

    private func listen(
        _ registry: TableRegistry, _ name: String, _ network: UInt64, _ copy: inout Tables
    ) -> TableNumber? {
        Array(name.utf8).withUnsafeBytes {
            registry.findOrAwaitNumber(of: $0.bytes, for: .address(network), updating: &copy)
        }
    }

    private func name(_ copy: borrowing Tables, _ number: TableNumber) -> String {
        String(decoding: copy.name(of: number)!, as: UTF8.self)
    }

    @Test func `names that listeners gave up are no hindrance to those who come later`() {
        let registry = TableRegistry(seed: 1)
        var copy = Tables(seed: 1)
        var other = Tables(seed: 1)
        registry.refreshCopy(&other)
        let kept = number(registry, "written", adding: true, &copy)!
        let waited = listen(registry, "listened", 7, &copy)!
        #expect(number(registry, "listened", adding: false, &copy) == nil)
        // Many more than there may be at a time.
        for round in 0..<(TableRegistry.awaitedMax + 5_000) {
            guard let number = listen(registry, "t\(round)", 8, &copy) else {
                Issue.record("no number for table \(round)")
                return
            }
            #expect(copy[number].isAwaited)
            registry.countSubscriber(of: number, begins: false)
            if round % 5_000 == 0 { registry.refreshCopy(&other) }
        }
        #expect(copy.count <= TableRegistry.awaitedMax + Int(ReservedTable.count) + 3)
        #expect(name(copy, kept) == "written" && name(copy, waited) == "listened")
        let isOld = registry.hasReassignedNumbers(since: other)
        registry.refreshCopy(&other)
        let isStillOld = registry.hasReassignedNumbers(since: other)
        #expect(isOld && !isStillOld)
        for number in 0..<TableNumber(copy.count) {
            let isSame = name(copy, number) == name(other, number)
            #expect(isSame)
            let found = Array(name(copy, number).utf8).withUnsafeBytes {
                other.number(of: $0.bytes, in: .shared)
            }
            if !isSame || copy[number].space == .shared && found != number {
                Issue.record("\(number) is \(name(copy, number)), not \(name(other, number))")
                return
            }
        }
        // A write keeps the number for good, with those who listen to it.
        #expect(number(registry, "listened", adding: true, &copy) == waited)
        #expect(!copy[waited].isAwaited)
        registry.countSubscriber(of: waited, begins: false)
        #expect(number(registry, "listened", adding: false, &copy) == waited)
    }

    @Test func `one address can't take all names from the others`() {
        let registry = TableRegistry(seed: 1)
        var copy = Tables(seed: 1)
        var count = 0
        while listen(registry, "a\(count)", 1, &copy) != nil { count += 1 }
        #expect(count == TableRegistry.awaitedMax / 32 * 31 / 2)
        #expect(listen(registry, "b", 2, &copy) != nil)
    }
}
