import HTTPAPI
import Keyspace
import Safety
import Wire

/// The keys and values in the body of a request about many keys. Of items with the same key, only
/// the last one counts.
final class ManyKeysItems {
    /// `value` is a range of `body`.
    typealias Item = (key: [UInt8], value: Range<Int>)

    let body: [UInt8]
    private let start: ManyKeysParser
    private var parser: ManyKeysParser
    /// Nil once the whole body has been checked.
    private var check: ManyKeysValidator?
    private var isOverridden: [Bool] = []
    private var returned: Item? = nil
    /// The `ManyKeysParser.work` since the last pause.
    private var stepWork: Int
    private(set) var isAtEnd = false

    init(_ start: ManyKeysParser, copying body: RawSpan) {
        self.body = Array(body)
        self.start = start
        parser = start
        check = ManyKeysValidator(start)
        // The body was copied, and `keys` may have parsed it.
        stepWork = body.count
    }

    var isChecked: Bool { check == nil }

    /// The memory of an unfinished check.
    var checkBytes: Int { check?.memoryBytes ?? 0 }

    /// Whether this step has read enough. Nothing more is read until `beginStep`.
    var mustPause: Bool { stepWork >= ManyKeysParser.stepWork }

    func beginStep() { stepWork = 0 }

    /// Continues reading the whole body, and finds the repeated keys. Call it until `isChecked`,
    /// before `next`.
    func continueValidation(hashing: KeyHash, scratch: ByteWriter) -> ManyKeysParser.Refusal? {
        // While it is taken out, its arrays have one owner and are not copied.
        guard var check = self.check.take() else { return nil }
        let body = body
        while !mustPause {
            let workBefore = check.parser.work
            switch check.next(in: body.bytes, hashing: hashing, scratch: scratch) {
            case .item: stepWork += check.parser.work - workBefore
            case .refused(let refusal): return refusal
            case .end:
                isOverridden = check.isOverridden
                return nil
            }
        }
        self.check = check
        return nil
    }

    /// Nil at the end, and while `mustPause`.
    func next() -> Item? {
        if let item = returned.take() { return item }
        return ByteWriter.withScratch(capacity: ManyKeysParser.scratchBytesMin) {
            readItem(scratch: $0)
        }
    }

    private func readItem(scratch: ByteWriter) -> Item? {
        let body = body
        let bytes = body.bytes
        while !mustPause {
            let workBefore = parser.work
            guard case .item(let key, let value) = parser.next(in: bytes, scratch: scratch) else {
                isAtEnd = true
                break
            }
            stepWork += parser.work - workBefore
            if isOverridden[parser.count - 1] { continue }
            // A list of keys has no values.
            return (Array(key), bytes.byteOffsets(of: value) ?? 0..<0)
        }
        return nil
    }

    /// Makes `next` return its last item again.
    func putBack(_ item: Item) { returned = item }

    func restart() {
        parser = start
        isAtEnd = false
    }
}
