import Cluster
import Hooks
import Identity
import Keyspace
import Storage

/// The name of a record in `ReservedTable.hooks`. `id` is a hook's owner and name.
///
/// All these records share a hash tag of shard 0. So the service reads and writes them without
/// mail, and the journal and the other nodes get them in the order in which it wrote them.
enum HookRecord {
    case hook(id: [UInt8])
    /// `digest` names a key; for the hook's status it is `statusDigest`.
    case debt(id: [UInt8], digest: [UInt8])
    /// Up to where the user has seen a log.
    case seen(id: [UInt8], digest: [UInt8])
    /// The marks of the one node that sends while there is no map.
    case marks
    /// A node's `HookClaim`.
    case claim(Origin)
    /// A node's marks for a group from before its present claim.
    case formerMarks(group: Int, Origin)
    case pushKey

    private static let tag: [UInt8] = {
        let offset = unsafe ReservedTable.name(ReservedTable.hooks).withUnsafeBytes {
            unsafe Slot.offset(.shared, table: $0)
        }
        var number = 0
        while true {
            let tag = Array("{\(number)}".utf8)
            let slot = unsafe tag.withUnsafeBytes { unsafe Slot.of($0, offset: offset) }
            if Slot.group(slot) == 0 { return tag }
            number += 1
        }
    }()

    static func id(_ user: Identifier, _ name: [UInt8]) -> [UInt8] {
        Array("\(user.text).".utf8) + name
    }

    static var debts: [UInt8] { tag + "d".utf8 }
    static var claims: [UInt8] { tag + "c".utf8 }

    static func formerMarks(group: Int) -> [UInt8] { tag + "f\(group)/".utf8 }

    /// Under a map, each node stores a status of its own.
    static func statusDigest(of origin: Origin?) -> [UInt8] {
        origin.map { Array(".\($0)".utf8) } ?? []
    }

    static func isStatus(_ digest: [UInt8]) -> Bool {
        digest.isEmpty || digest[0] == UInt8(ascii: ".")
    }

    var key: [UInt8] {
        let slash = [UInt8(ascii: "/")]
        return switch self {
        case .hook(let id): Self.tag + "h".utf8 + id
        case .debt(let id, let digest): Self.debts + id + slash + digest
        case .seen(let id, let digest): Self.tag + "s".utf8 + id + slash + digest
        case .marks: Self.tag + "m".utf8
        case .claim(let origin): Self.claims + "\(origin)".utf8
        case .formerMarks(let group, let origin): Self.formerMarks(group: group) + "\(origin)".utf8
        case .pushKey: Self.tag + "v".utf8
        }
    }

    init?(_ key: some Collection<UInt8>) {
        let name = key.dropFirst(Self.tag.count + 1)
        let id = Array(name.prefix { $0 != UInt8(ascii: "/") })
        let digest = Array(name.dropFirst(id.count + 1))
        switch key.dropFirst(Self.tag.count).first {
        case UInt8(ascii: "h"): self = .hook(id: id)
        case UInt8(ascii: "d"): self = .debt(id: id, digest: digest)
        case UInt8(ascii: "s"): self = .seen(id: id, digest: digest)
        default: return nil
        }
    }
}

/// A hook as shard 0 has it.
struct StoredHook {
    let id: [UInt8]
    /// The hash of its record's key.
    let number: UInt64
    let hook: Hook
}

extension Store {
    mutating func record(_ name: HookRecord) -> Record? {
        unsafe name.key.withUnsafeBytes {
            unsafe keyspace.get(Key(ReservedTable.hooks, $0, keyspace.hashing), at: wallMs)
        }
    }

    mutating func value(_ name: HookRecord) -> [UInt8]? {
        record(name).map { unsafe Array($0.value) }
    }

    /// Writes a record; nil deletes it. One with an owner counts for their quota.
    @discardableResult
    mutating func write(
        _ name: HookRecord, _ value: [UInt8]?, of owner: RecordOwner = .system,
        expiry: Expiry = .never
    ) -> Reply.Status {
        keyspace.sparesReserve = owner != .system
        defer { keyspace.sparesReserve = false }
        return unsafe name.key.withUnsafeBytes { key in
            unsafe (value ?? []).withUnsafeBytes { bytes in
                unsafe change(
                    Command(
                        value == nil ? .delete : .put,
                        Key(ReservedTable.hooks, key, keyspace.hashing), by: owner, reach: .all,
                        value: Value(.bytes, bytes), expiry: expiry)
                ).status
            }
        }
    }

    mutating func hookNumber(_ id: [UInt8]) -> UInt64 {
        unsafe HookRecord.hook(id: id).key.withUnsafeBytes {
            unsafe keyspace.hashing.hash(ReservedTable.hooks, $0)
        }
    }

    mutating func hook(_ id: [UInt8]) -> StoredHook? { hook(number: hookNumber(id)) }

    mutating func hook(number: UInt64) -> StoredHook? {
        guard let record = keyspace.record(withHash: number, at: wallMs),
            record.table == ReservedTable.hooks, case .hook(let id) = unsafe HookRecord(record.key),
            let hook = unsafe Hook(encoded: Array(record.value))
        else { return nil }
        return StoredHook(id: id, number: number, hook: hook)
    }

    /// The next keys of `ReservedTable.hooks` with a prefix. nil: there are no more.
    mutating func hookKeys(_ prefix: [UInt8], after: inout [UInt8], count: Int) -> [[UInt8]]? {
        var keys: [[UInt8]] = []
        let last = unsafe prefix.withUnsafeBytes { prefix in
            var page = unsafe after.withUnsafeBytes {
                unsafe keyspace.list(ReservedTable.hooks, prefix: prefix, after: $0, steps: count)
            }
            while let record = keyspace.next(&page, at: wallMs) {
                keys.append(unsafe Array(record.key))
            }
            return page.last.map { unsafe Array($0.key) }
        }
        guard let last else { return nil }
        after = last
        return keys
    }

    /// The table of a key, if it exists, and the key.
    mutating func with<Result>(
        _ subject: Subject, asTopic: Bool = false,
        _ body: (inout Store, TableNumber?, UnsafeRawBufferPointer) -> Result
    ) -> Result {
        unsafe subject.withParts(asTopic: asTopic) { name, key in
            let table = unsafe table(name, adding: false)
            return unsafe body(&self, table, key)
        }
    }
}

extension Reply.Status {
    var isStored: Bool { [.created, .updated, .deleted, .missing].contains(self) }
}
