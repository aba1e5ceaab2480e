/// A set of key hashes. A lookup takes the same time for any number of keys: one command may name a
/// million, and every other request checks whether its key is among them.
package struct KeyHashes {
    /// Up to this count, hashes are compared one by one.
    private static let listedMax = 8

    package private(set) var all: [UInt64]
    /// Past that count: a hash table with open addressing and at least twice as many slots. 0 is an
    /// empty slot.
    private var table: [UInt64] = []

    init(_ all: [UInt64] = []) {
        self.all = all
        if all.count > Self.listedMax { rebuildTable() }
    }

    var isEmpty: Bool { all.isEmpty }

    /// Reserves capacity for `count` hashes in an empty set. Otherwise the table would be rebuilt
    /// many times, which takes tens of milliseconds for half a million hashes. One call clears at
    /// most 256 KiB. False: call again, before the first `insert`.
    package mutating func reserveCapacityIncrementally(_ count: Int) -> Bool {
        guard all.isEmpty, count > Self.listedMax else { return true }
        all.reserveCapacity(count)
        var size = 4 * Self.listedMax
        while size < count * 2 { size *= 2 }
        guard table.count < size else { return true }
        table.reserveCapacity(size)
        table.append(contentsOf: repeatElement(0, count: min(size - table.count, 32 * 1024)))
        return table.count == size
    }

    package mutating func insert(_ hash: UInt64) {
        all.append(hash)
        guard all.count > Self.listedMax || !table.isEmpty else { return }
        if all.count * 2 > table.count { rebuildTable() } else { insertIntoTable(hash) }
    }

    package func contains(_ hash: UInt64) -> Bool {
        guard !table.isEmpty else { return all.contains(hash) }
        let mask = table.count - 1
        var index = Int(truncatingIfNeeded: hash >> 1) & mask
        while table[index] != 0 {
            if table[index] == hash | 1 { return true }
            index = (index + 1) & mask
        }
        return false
    }

    package func intersects(_ other: KeyHashes) -> Bool {
        all.count <= other.all.count
            ? all.contains { other.contains($0) } : other.all.contains { contains($0) }
    }

    private mutating func rebuildTable() {
        var size = 4 * Self.listedMax
        while size < all.count * 4 { size *= 2 }
        table = Array(repeating: 0, count: size)
        for hash in all { insertIntoTable(hash) }
    }

    /// Stores a hash with its lowest bit set, which marks the slot as used. Two keys whose hashes
    /// differ only in that bit then block each other, but that is rarer than a hardware fault.
    private mutating func insertIntoTable(_ hash: UInt64) {
        let mask = table.count - 1
        var index = Int(truncatingIfNeeded: hash >> 1) & mask
        while table[index] != 0, table[index] != hash | 1 { index = (index + 1) & mask }
        table[index] = hash | 1
    }
}
