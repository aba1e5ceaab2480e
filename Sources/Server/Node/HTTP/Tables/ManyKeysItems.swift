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
    private let start: ManyBody
    private var walk: ManyBody
    /// The positions of the items that a later item overrides, in ascending order.
    private var overridden: [Int] = []
    private var position = 0
    private var skippedCount = 0
    private var returned: Item? = nil
    private(set) var isAtEnd = false

    init(_ kind: ManyKeysRequest.Kind, copying body: RawSpan) {
        self.body = Array(body)
        start = kind == .read ? .keys(body) : .store(body)
        walk = start
    }

    /// Reads the whole body once, and finds the repeated keys. Call it before `next`.
    func check(hashing: KeyHash, scratch: ByteWriter) -> ManyBody.Refusal? {
        let body = body
        switch start.check(body.bytes, scratch: scratch) {
        case .failure(let refusal): return refusal
        case .success(let count):
            overridden = start.overridden(
                in: body.bytes, count: count, hashing: hashing, scratch: scratch)
            return nil
        }
    }

    func next() -> Item? {
        if let item = returned.take() { return item }
        return ByteWriter.withScratch(capacity: ManyBody.scratchBytesMin) { readItem(scratch: $0) }
    }

    private func readItem(scratch: ByteWriter) -> Item? {
        let body = body
        let bytes = body.bytes
        while case .item(let key, let value) = walk.next(in: bytes, scratch: scratch) {
            defer { position += 1 }
            guard skippedCount < overridden.count, overridden[skippedCount] == position else {
                // A list of keys has no values.
                return (Array(key), bytes.byteOffsets(of: value) ?? 0..<0)
            }
            skippedCount += 1
        }
        isAtEnd = true
        return nil
    }

    /// Makes `next` return its last item again.
    func putBack(_ item: Item) { returned = item }

    func restart() {
        walk = start
        position = 0
        skippedCount = 0
        isAtEnd = false
    }
}
