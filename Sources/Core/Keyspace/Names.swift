import CBytes
import Safety

/// Interns the names of owners, content types and tables as small numbers.
///
/// Numbers are assigned in order from `firstNumber`, and are never reused while a record may carry
/// one. They are valid only within one run of one node, so data that leaves the process carries the
/// name. Looking a name up allocates nothing.
///
/// It is safe because it owns its memory, and checks each number.
@safe
public struct Names: ~Copyable {
    @usableFromInline struct Entry {
        @usableFromInline var offset: UInt32
        @usableFromInline var count: UInt32
    }

    /// The maximum number of names. At this limit, `intern` returns nil for a new name.
    public let namesMax: Int
    public let firstNumber: UInt32
    private let hasher: KeyHash
    @usableFromInline var entries: UnsafeMutablePointer<Entry>
    private var entriesCapacity = 16
    public private(set) var count = 0
    /// An open-addressing table of entry numbers plus one, with twice as many slots as entries.
    private var slots: UnsafeMutablePointer<UInt32>
    @usableFromInline var bytes: UnsafeMutableRawPointer
    private var bytesCount = 0
    private var bytesCapacity = 256

    public init(namesMax: Int, firstNumber: UInt32 = 0, seed: UInt64) {
        self.namesMax = namesMax
        self.firstNumber = firstNumber
        hasher = KeyHash(seed: seed)
        unsafe entries = .allocate(capacity: entriesCapacity)
        unsafe slots = .allocate(capacity: entriesCapacity * 2)
        unsafe slots.initialize(repeating: 0, count: entriesCapacity * 2)
        unsafe bytes = .allocate(byteCount: bytesCapacity, alignment: 8)
    }

    deinit {
        unsafe entries.deallocate()
        unsafe slots.deallocate()
        unsafe bytes.deallocate()
    }

    /// The number of a known name.
    public func number(of name: RawSpan) -> UInt32? {
        let slot = self.slot(of: name)
        let entry = unsafe slots[slot]
        return entry == 0 ? nil : entry - 1 + firstNumber
    }

    /// Returns a name's number, and adds the name if it is new. Returns nil if the table is full.
    /// `reservedBytes` reserves space for a longer name that may replace this one.
    public mutating func intern(_ name: RawSpan, reserving reservedBytes: Int = 0) -> UInt32? {
        if let known = number(of: name) { return known }
        guard count < namesMax, bytesCount + max(name.count, reservedBytes) < Int(UInt32.max)
        else { return nil }
        if count == entriesCapacity { grow() }
        appendName(name, reserving: max(name.count, reservedBytes))
        count += 1
        unsafe slots[slot(of: name)] = UInt32(count)
        return UInt32(count - 1) + firstNumber
    }

    /// The name for a number. Valid until the next name is added.
    @inlinable @inline(__always)
    public func name(of number: UInt32) -> UnsafeRawBufferPointer? {
        guard number >= firstNumber, Int(number - firstNumber) < count else { return nil }
        return unsafe nameBytes(at: Int(number - firstNumber))
    }

    /// Removes a number's name, so that `setName` can assign another.
    mutating func removeName(_ number: UInt32) {
        let index = Int(number - firstNumber)
        checkIndex(index, count: count)
        guard unsafe entries[index].count > 0 else { return }
        clearSlot(unsafe slot(of: nameBytes(at: index).bytes))
        unsafe entries[index].count = 0
    }

    /// Gives a name to a number that has none. The name must be new and fit into the space reserved
    /// for the number's first name.
    mutating func setName(_ number: UInt32, _ name: RawSpan) {
        let index = Int(number - firstNumber)
        checkIndex(index, count: count)
        guard let start = unsafe name.unsafeBuffer.baseAddress, name.count > 0 else { return }
        let end = unsafe index + 1 < count ? Int(entries[index + 1].offset) : bytesCount
        unsafe invariant(Int(entries[index].offset) + name.count <= end, "a name outgrows its room")
        unsafe entries[index].count = UInt32(name.count)
        unsafe (bytes + Int(entries[index].offset)).copyMemory(from: start, byteCount: name.count)
        unsafe slots[slot(of: name)] = UInt32(index + 1)
    }

    /// Empties a slot and shifts back the entries that had probed past it.
    private mutating func clearSlot(_ slot: Int) {
        let mask = entriesCapacity * 2 - 1
        var empty = slot
        var next = (slot + 1) & mask
        while unsafe slots[next] != 0 {
            let home = unsafe homeSlot(of: nameBytes(at: Int(slots[next]) - 1).bytes)
            if (next - home) & mask >= (next - empty) & mask {
                unsafe slots[empty] = slots[next]
                empty = next
            }
            next = (next + 1) & mask
        }
        unsafe slots[empty] = 0
    }

    @inline(__always)
    private func homeSlot(of name: RawSpan) -> Int {
        Int(truncatingIfNeeded: hasher.hash(0, name) >> 20) & (entriesCapacity * 2 - 1)
    }

    @inlinable @inline(__always)
    func nameBytes(at number: Int) -> UnsafeRawBufferPointer {
        let entry = unsafe entries[number]
        return unsafe UnsafeRawBufferPointer(
            start: bytes + Int(entry.offset), count: Int(entry.count))
    }

    private func slot(of name: RawSpan) -> Int {
        let mask = entriesCapacity * 2 - 1
        var slot = homeSlot(of: name)
        while true {
            let number = unsafe slots[slot]
            if number == 0 { return slot }
            let known = unsafe nameBytes(at: Int(number) - 1)
            if known.count == name.count {
                guard let one = known.baseAddress, let other = unsafe name.unsafeBuffer.baseAddress,
                    name.count > 0
                else { return slot }
                if unsafe nt_same(one, other, name.count) { return slot }
            }
            slot = (slot + 1) & mask
        }
    }

    private mutating func appendName(_ name: RawSpan, reserving reservedBytes: Int) {
        if bytesCount + reservedBytes > bytesCapacity {
            let capacity = max(bytesCapacity * 2, bytesCount + reservedBytes)
            let larger = UnsafeMutableRawPointer.allocate(byteCount: capacity, alignment: 8)
            unsafe larger.copyMemory(from: bytes, byteCount: bytesCount)
            unsafe bytes.deallocate()
            unsafe bytes = larger
            bytesCapacity = capacity
        }
        if let start = unsafe name.unsafeBuffer.baseAddress {
            unsafe (bytes + bytesCount).copyMemory(from: start, byteCount: name.count)
        }
        unsafe entries[count] = Entry(offset: UInt32(bytesCount), count: UInt32(name.count))
        bytesCount += reservedBytes
    }

    private mutating func grow() {
        let larger = UnsafeMutablePointer<Entry>.allocate(capacity: entriesCapacity * 2)
        unsafe larger.update(from: entries, count: count)
        unsafe entries.deallocate()
        unsafe entries = larger
        entriesCapacity *= 2
        unsafe slots.deallocate()
        unsafe slots = .allocate(capacity: entriesCapacity * 2)
        unsafe slots.initialize(repeating: 0, count: entriesCapacity * 2)
        for number in 0..<count {
            unsafe slots[slot(of: nameBytes(at: number).bytes)] = UInt32(number + 1)
        }
    }
}
