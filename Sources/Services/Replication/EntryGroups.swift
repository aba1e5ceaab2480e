public import Cluster
import Journal
import Keyspace

/// Finds the group of a record that travels between nodes.
///
/// A part of a log does not name the table of its head. Under a map, the entry's `key` does: eight
/// bytes for the space, then the name. Without that, every node takes the part and sweeps it later.
extension Placement {
    /// nil: every node keeps the record.
    public func group(of entry: Entry) -> Int? {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes) else { return nil }
            let group = Slot.group(of: record.slot)
            guard unsafe record.space == .shared && record.table.first == UInt8(ascii: "_") else {
                return unsafe isSpread(record.space, table: record.table) ? group : nil
            }
            guard entry.key.count > 8 else { return nil }
            var head = Unpacker(entry.key)
            let space = Space(rawValue: head.read(UInt64.self))
            return isSpread(space, table: entry.key[8...]) ? group : nil
        }
    }

    func isEntryKept(_ entry: Entry, by origin: Origin) -> Bool {
        group(of: entry).map { groups[$0].roles[origin] != nil } ?? true
    }
}

extension Entry {
    /// The key of a proposal's entry whose value is a map.
    private static let mapKey = Array("map".utf8)

    init(_ map: Placement) {
        self.init(key: Self.mapKey, value: map.packed, stamp: .init(rawValue: 0))
    }

    var map: Placement? { key == Self.mapKey ? Placement(packed: value) : nil }
}
