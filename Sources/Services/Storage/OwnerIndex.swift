import Identity
import Keyspace

/// Finds a user's number by the identifier.
///
/// A hash table with open addressing, at most three quarters full. A cell is zero, or 32 bits of the
/// identifier's hash and the number. So it takes less than half of a `Dictionary`, and grows without
/// hashing again.
struct OwnerIndex {
    private var cells = [UInt64](repeating: 0, count: 1024)
    private(set) var count = 0

    /// `isMatch` tells whether a number with the right hash belongs to the identifier.
    func find(_ id: Identifier, isMatch: (RecordOwner) -> Bool) -> RecordOwner? {
        let tag = Self.tag(of: id)
        var at = home(of: tag)
        while cells[at] != 0 {
            let owner = RecordOwner(rawValue: UInt32(truncatingIfNeeded: cells[at]))
            if cells[at] >> 32 == tag >> 32, isMatch(owner) { return owner }
            at = next(after: at)
        }
        return nil
    }

    mutating func insert(_ owner: RecordOwner, for id: Identifier) {
        place(Self.tag(of: id) | UInt64(owner.rawValue))
        count += 1
        guard count * 4 > cells.count * 3 else { return }
        let former = cells
        cells = [UInt64](repeating: 0, count: former.count * 2)
        for cell in former where cell != 0 { place(cell) }
    }

    /// The user must be in the table.
    mutating func remove(_ owner: RecordOwner, for id: Identifier) {
        let cell = Self.tag(of: id) | UInt64(owner.rawValue)
        var at = home(of: cell)
        while cells[at] != cell { at = next(after: at) }
        cells[at] = 0
        count -= 1
        // A search stops at a gap, so the cells behind this one are placed anew.
        at = next(after: at)
        while cells[at] != 0 {
            place(exchange(&cells[at], with: 0))
            at = next(after: at)
        }
    }

    private mutating func place(_ cell: UInt64) {
        var at = home(of: cell)
        while cells[at] != 0 { at = next(after: at) }
        cells[at] = cell
    }

    private static func tag(of id: Identifier) -> UInt64 {
        UInt64(UInt(bitPattern: id.hashValue)) & ~0xFFFF_FFFF
    }

    private func home(of cell: UInt64) -> Int { Int(cell >> 32) & (cells.count - 1) }
    private func next(after at: Int) -> Int { (at + 1) & (cells.count - 1) }
}
