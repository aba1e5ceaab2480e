import HTTPAPI
import Keyspace
import Safety

/// The keys and values in the body of a request about many keys. Of items with the same key, only
/// the last one counts.
///
/// It is safe because it owns the copy of the body that it walks, and hands out items as pointers.
@safe final class ManyKeysItems {
    /// Valid until `next` returns another item.
    typealias Item = (key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)

    /// The body, and behind it the room to decode a key.
    private let memory: UnsafeMutablePointer<UInt8>
    private let start: ManyBody
    private var walk: ManyBody
    /// The positions of the items that a later item overrides, in ascending order.
    private var overridden: [Int] = []
    private var position = 0
    private var skippedCount = 0
    private var returned: Item? = nil
    private(set) var isAtEnd = false

    init(_ kind: ManyKeysRequest.Kind, copying body: RawSpan) {
        let room = ManyBody.scratchBytesMin
        unsafe memory = .allocate(capacity: body.count + room)
        let copy = unsafe UnsafeMutableRawBufferPointer(start: memory, count: body.count)
        unsafe copy.copyMemory(from: body.unsafeBuffer)
        let scratch = unsafe memory + body.count
        switch kind {
        case .read:
            start = unsafe .keys(UnsafeRawBufferPointer(copy), scratch: scratch, scratchBytes: room)
        case .store:
            start = unsafe .store(UnsafeRawBufferPointer(copy), scratch: scratch, scratchBytes: room)
        }
        walk = start
    }

    deinit { unsafe memory.deallocate() }

    /// Reads the whole body once, and finds the repeated keys. Call it before `next`.
    func check(hashing: KeyHash) -> ManyBody.Refusal? {
        switch start.check() {
        case .failure(let refusal): return refusal
        case .success(let count):
            overridden = start.overridden(count: count, hashing: hashing)
            return nil
        }
    }

    func next() -> Item? {
        if let item = unsafe returned.take() { return unsafe item }
        while case .item(let key, let value) = walk.next() {
            defer { position += 1 }
            guard skippedCount < overridden.count, overridden[skippedCount] == position else {
                return unsafe (key, value)
            }
            skippedCount += 1
        }
        isAtEnd = true
        return nil
    }

    /// Makes `next` return its last item again.
    func putBack(_ item: Item) { unsafe returned = unsafe item }

    func restart() {
        walk = start
        position = 0
        skippedCount = 0
        isAtEnd = false
    }
}
