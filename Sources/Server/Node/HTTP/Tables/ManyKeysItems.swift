import HTTPAPI
import Keyspace
import Safety
import Wire

/// The keys and values in the body of a request about many keys. Of items with the same key, only
/// the last one counts.
///
/// It is safe because it owns the copy of the body that it walks, and hands out items as pointers.
@safe final class ManyKeysItems {
    /// Valid until `next` returns another item.
    typealias Item = (key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)

    /// The body, and behind it the room to decode a key.
    private let memory: UnsafeMutablePointer<UInt8>
    private let bodyCount: Int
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
        bodyCount = body.count
        start = kind == .read ? .keys(body) : .store(body)
        walk = start
    }

    private var body: RawSpan {
        @_lifetime(borrow self) get {
            unsafe RawSpan(unsafeBuffer: .init(start: memory, count: bodyCount))
        }
    }

    private var scratch: ByteWriter {
        @_lifetime(borrow self) get {
            unsafe ByteWriter(memory + bodyCount, capacity: ManyBody.scratchBytesMin)
        }
    }

    deinit { unsafe memory.deallocate() }

    /// Reads the whole body once, and finds the repeated keys. Call it before `next`.
    func check(hashing: KeyHash) -> ManyBody.Refusal? {
        switch start.check(body, scratch: scratch) {
        case .failure(let refusal): return refusal
        case .success(let count):
            overridden = start.overridden(
                in: body, count: count, hashing: hashing, scratch: scratch)
            return nil
        }
    }

    func next() -> Item? {
        if let item = unsafe returned.take() { return unsafe item }
        while case .item(let key, let value) = walk.next(in: body, scratch: scratch) {
            defer { position += 1 }
            guard skippedCount < overridden.count, overridden[skippedCount] == position else {
                return unsafe (key.unsafeBuffer, value.unsafeBuffer)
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
