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

    /// The maximum number of names. At this limit, `number(adding:)` returns nil for a new name.
    public let namesMax: Int
    public let firstNumber: UInt32
    private let hashing: KeyHash
    @usableFromInline var entries: UnsafeMutablePointer<Entry>
    private var entriesCapacity = 16
    public private(set) var count = 0
    /// An open-addressing table of entry numbers plus one, with twice as many slots as entries.
    private var places: UnsafeMutablePointer<UInt32>
    @usableFromInline var bytes: UnsafeMutableRawPointer
    private var bytesCount = 0
    private var bytesCapacity = 256

    public init(namesMax: Int, firstNumber: UInt32 = 0, seed: UInt64) {
        self.namesMax = namesMax
        self.firstNumber = firstNumber
        hashing = KeyHash(seed: seed)
        unsafe entries = .allocate(capacity: entriesCapacity)
        unsafe places = .allocate(capacity: entriesCapacity * 2)
        unsafe places.initialize(repeating: 0, count: entriesCapacity * 2)
        unsafe bytes = .allocate(byteCount: bytesCapacity, alignment: 8)
    }

    deinit {
        unsafe entries.deallocate()
        unsafe places.deallocate()
        unsafe bytes.deallocate()
    }

    /// The number of a known name.
    public func number(of name: RawSpan) -> UInt32? {
        let place = self.place(of: name)
        let entry = unsafe places[place]
        return entry == 0 ? nil : entry - 1 + firstNumber
    }

    /// Returns a name's number, and adds the name if it is new. Returns nil if the table is full.
    /// `roomBytes` reserves room for a longer name that may replace this one.
    public mutating func number(adding name: RawSpan, roomFor roomBytes: Int = 0) -> UInt32? {
        if let known = number(of: name) { return known }
        guard count < namesMax, bytesCount + max(name.count, roomBytes) < Int(UInt32.max)
        else { return nil }
        if count == entriesCapacity { grow() }
        keep(name, max(name.count, roomBytes))
        count += 1
        unsafe places[place(of: name)] = UInt32(count)
        return UInt32(count - 1) + firstNumber
    }

    /// The name for a number. Valid until the next name is added.
    @inlinable @inline(__always)
    public func name(_ number: UInt32) -> UnsafeRawBufferPointer? {
        guard number >= firstNumber, Int(number - firstNumber) < count else { return nil }
        return unsafe entry(Int(number - firstNumber))
    }

    /// Removes a number's name, so that `setName` can assign another.
    mutating func removeName(_ number: UInt32) {
        let index = Int(number - firstNumber)
        checkIndex(index, count: count)
        guard unsafe entries[index].count > 0 else { return }
        removePlace(unsafe place(of: entry(index).bytes))
        unsafe entries[index].count = 0
    }

    /// Gives a name to a number that has none. The name must be new and fit into the room reserved
    /// for the number's first name.
    mutating func setName(_ number: UInt32, _ name: RawSpan) {
        let index = Int(number - firstNumber)
        checkIndex(index, count: count)
        guard let start = unsafe name.unsafeBuffer.baseAddress, name.count > 0 else { return }
        let end = unsafe index + 1 < count ? Int(entries[index + 1].offset) : bytesCount
        unsafe invariant(Int(entries[index].offset) + name.count <= end, "a name outgrows its room")
        unsafe entries[index].count = UInt32(name.count)
        unsafe (bytes + Int(entries[index].offset)).copyMemory(from: start, byteCount: name.count)
        unsafe places[place(of: name)] = UInt32(index + 1)
    }

    /// Empties a slot and shifts back the entries that had probed past it.
    private mutating func removePlace(_ place: Int) {
        let mask = entriesCapacity * 2 - 1
        var empty = place
        var next = (place + 1) & mask
        while unsafe places[next] != 0 {
            let home = unsafe homePlace(of: entry(Int(places[next]) - 1).bytes)
            if (next - home) & mask >= (next - empty) & mask {
                unsafe places[empty] = places[next]
                empty = next
            }
            next = (next + 1) & mask
        }
        unsafe places[empty] = 0
    }

    @inline(__always)
    private func homePlace(of name: RawSpan) -> Int {
        Int(truncatingIfNeeded: hashing.hash(0, name) >> 20) & (entriesCapacity * 2 - 1)
    }

    @inlinable @inline(__always)
    func entry(_ number: Int) -> UnsafeRawBufferPointer {
        let entry = unsafe entries[number]
        return unsafe UnsafeRawBufferPointer(
            start: bytes + Int(entry.offset), count: Int(entry.count))
    }

    private func place(of name: RawSpan) -> Int {
        let mask = entriesCapacity * 2 - 1
        var place = homePlace(of: name)
        while true {
            let number = unsafe places[place]
            if number == 0 { return place }
            let known = unsafe entry(Int(number) - 1)
            if known.count == name.count {
                guard let one = known.baseAddress, let other = unsafe name.unsafeBuffer.baseAddress,
                    name.count > 0
                else { return place }
                if unsafe nt_same(one, other, name.count) { return place }
            }
            place = (place + 1) & mask
        }
    }

    private mutating func keep(_ name: RawSpan, _ roomBytes: Int) {
        if bytesCount + roomBytes > bytesCapacity {
            let capacity = max(bytesCapacity * 2, bytesCount + roomBytes)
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
        bytesCount += roomBytes
    }

    private mutating func grow() {
        let larger = UnsafeMutablePointer<Entry>.allocate(capacity: entriesCapacity * 2)
        unsafe larger.update(from: entries, count: count)
        unsafe entries.deallocate()
        unsafe entries = larger
        entriesCapacity *= 2
        unsafe places.deallocate()
        unsafe places = .allocate(capacity: entriesCapacity * 2)
        unsafe places.initialize(repeating: 0, count: entriesCapacity * 2)
        for number in 0..<count {
            unsafe places[place(of: entry(number).bytes)] = UInt32(number + 1)
        }
    }
}
