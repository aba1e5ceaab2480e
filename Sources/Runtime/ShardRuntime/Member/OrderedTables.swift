import Keyspace
import Safety

/// What a shard has done to prepare for the drafts of ordered tables.
///
/// A table is settled once this node has the plain writes from the time when the table was eventual.
/// A draft that lacked one of them would replace it on all nodes.
struct OrderedTables {
    private var settled: Set<TableNumber> = []
    /// The shard is settling tables before any write needs them, or pauses after an attempt.
    private(set) var isSettlingInAdvance = false
    /// The shard stores the marks of ordered tables one after the other.
    private(set) var isStoringMark = false

    func isSettled(_ table: TableNumber) -> Bool { settled.contains(table) }

    mutating func didSettle(_ tables: [TableNumber]) { settled.formUnion(tables) }

    mutating func beginSettlingInAdvance() {
        invariant(!isSettlingInAdvance, "tables are settled twice at once")
        isSettlingInAdvance = true
    }

    mutating func endSettlingInAdvance() {
        invariant(isSettlingInAdvance, "the settling of tables ends twice")
        isSettlingInAdvance = false
    }

    mutating func beginStoringMark() {
        invariant(!isStoringMark, "two marks of ordered tables are stored at once")
        isStoringMark = true
    }

    mutating func didStoreMark() {
        invariant(isStoringMark, "the mark of an ordered table was stored twice")
        isStoringMark = false
    }
}
