import HTTPAPI
import Keyspace
import Testing
import Wire

@testable import HTTPServer
@testable import ShardRuntime

@Suite("A request about many keys pauses") struct ManyKeysItemsTests {
    @Test func `both walks of the body take at most 1,024 keys in a step`() {
        let keys = (0..<10_000).map { "\"\($0)\"" }.joined(separator: ",")
        let body = Array("[\(keys)]".utf8)
        let items = ManyKeysItems(.forKeys(body.span.bytes), copying: body.span.bytes)
        var checkSteps = 0
        while !items.isChecked {
            items.beginStep()
            checkSteps += 1
            let refusal = ByteWriter.withScratch(capacity: 1024) {
                items.continueValidation(hashing: KeyHash(seed: 1), scratch: $0)
            }
            #expect(refusal == nil)
        }
        #expect(checkSteps >= 10)

        var keysByStep: [Int] = []
        while !items.isAtEnd {
            items.beginStep()
            keysByStep.append(Array(AnyIterator(items.next)).count)
        }
        #expect(keysByStep.reduce(0, +) == 10_000)
        #expect(keysByStep.allSatisfy { $0 <= 1024 })
    }
}
