public import Safety
/// Completions that the driver creates without the kernel, for immediate closes and immediate send
/// failures. The number of sockets bounds its size.
///
/// It is safe because it owns its memory, which grows before it is full.
@safe struct CompletionList: ~Copyable {
    private(set) var base: UnsafeMutablePointer<Completion>
    private(set) var count = 0
    private var capacity: Int

    init(capacity: Int) {
        self.capacity = max(capacity, 1)
        unsafe base = .allocate(capacity: self.capacity)
    }

    @inline(always)
    mutating func append(_ completion: Completion) {
        if count == capacity { grow() }
        unsafe base[count] = completion
        count += 1
    }

    @inline(never)
    private mutating func grow() {
        let larger = UnsafeMutablePointer<Completion>.allocate(capacity: capacity * 2)
        unsafe larger.update(from: base, count: count)
        unsafe base.deallocate()
        unsafe base = larger
        capacity *= 2
    }

    mutating func removeAll() { count = 0 }

    var all: UnsafeBufferPointer<Completion> {
        unsafe UnsafeBufferPointer(start: base, count: count)
    }

    deinit { unsafe base.deallocate() }
}

/// A FIFO queue of socket or slot indices. A flag in each socket or slot ensures that it is queued
/// at most once, so the capacity equals the number of sockets or slots.
///
/// It is safe because it owns its memory, and each position wraps at the capacity.
@safe public struct IndexQueue: ~Copyable {
    private let pages: Pages
    @usableFromInline let base: UnsafeMutablePointer<UInt32>
    @usableFromInline let capacity: Int
    @usableFromInline var head = 0
    @usableFromInline var waiting = 0

    @inlinable public var count: Int { waiting }

    public init(capacity: Int) throws(SystemError) {
        self.capacity = capacity
        pages = try Pages(byteCount: capacity * 4)
        unsafe base = pages.bound(to: UInt32.self)
    }

    @inlinable
    public mutating func append(_ index: UInt32) {
        invariant(waiting < capacity, "a socket is queued twice")
        var tail = head + waiting
        if tail >= capacity { tail -= capacity }
        unsafe base[tail] = index
        waiting += 1
    }

    @inlinable
    public mutating func popFirst() -> UInt32? {
        guard waiting > 0 else { return nil }
        let index = unsafe base[head]
        head += 1
        waiting -= 1
        // An empty queue starts over, so that it does not touch all of its pages in time.
        if head == capacity || waiting == 0 { head = 0 }
        return index
    }

    /// Moves the last `count` elements to the front, in their order.
    public mutating func moveToFront(last count: Int) {
        guard count < waiting else { return }
        for _ in 0..<count {
            var tail = head + waiting - 1
            if tail >= capacity { tail -= capacity }
            head = head == 0 ? capacity - 1 : head - 1
            // The length does not change. In a full queue, `head` and `tail` are equal here.
            unsafe base[head] = base[tail]
        }
    }
}
