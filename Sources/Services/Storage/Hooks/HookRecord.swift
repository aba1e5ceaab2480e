public import Cluster
public import Identity
import Keyspace
import Safety

/// The name of a record in `ReservedTable.hooks`. `id` is a hook's owner and name.
///
/// All these records share a hash tag of shard 0. So the service reads and writes them without
/// mail, and the journal and the other nodes get them in the order in which it wrote them.
public enum HookRecord {
    case hook(id: [UInt8])
    /// `digest` names a key; for the hook's status it is `statusDigest`.
    case pending(id: [UInt8], digest: [UInt8])
    /// Up to where the user has seen a log.
    case seen(id: [UInt8], digest: [UInt8])
    case lastPush(id: [UInt8])
    /// The checkpoint of the one node that sends while there is no map.
    case checkpoint
    /// A node's `HookAssignment`.
    case assignment(Origin)
    /// A node's checkpoint for a group from before its present assignment.
    case formerCheckpoint(group: Int, Origin)
    case pushKey
    /// The memory of the index on the nodes that send, for the nodes that have none.
    case indexBytes

    private static let tag: [UInt8] = {
        let offset = unsafe ReservedTable.name(of: ReservedTable.hooks).withUnsafeBytes {
            unsafe Slot.offset(.shared, table: $0.bytes)
        }
        var number = 0
        while true {
            let tag = Array("{\(number)}".utf8)
            let slot = Slot.forKey(tag.bytes, offset: offset)
            if Slot.group(of: slot) == 0 { return tag }
            number += 1
        }
    }()

    public static func id(user: Identifier, name: [UInt8]) -> [UInt8] {
        Array("\(user.text).".utf8) + name
    }

    /// The hook of PUSHER_WEBHOOK_URL. No request can make a hook of this user.
    public static let pusherID = id(user: OwnerNumbers.nobody, name: Array("pusher".utf8))

    public static var deliveries: [UInt8] { tag + "d".utf8 }
    public static var assignments: [UInt8] { tag + "c".utf8 }

    public static func formerCheckpoint(group: Int) -> [UInt8] { tag + "f\(group)/".utf8 }

    /// Under a map, each node stores a status of its own.
    public static func statusDigest(of origin: Origin?) -> [UInt8] {
        origin.map { Array(".\($0)".utf8) } ?? []
    }

    public static func isStatus(_ digest: [UInt8]) -> Bool {
        digest.isEmpty || digest[0] == UInt8(ascii: ".")
    }

    /// Hooks and the key of Web Push are guards. The other records belong to the sending node.
    static func isGuard(key: [UInt8]) -> Bool {
        key.starts(with: hook(id: []).key) || key == pushKey.key
    }

    /// Whether it is a hook that the cluster has agreed on. Each node writes Pusher's by itself.
    static func isAgreed(key: [UInt8]) -> Bool {
        key.starts(with: hook(id: []).key) && key != hook(id: pusherID).key
    }

    public var key: [UInt8] {
        let slash = [UInt8(ascii: "/")]
        return switch self {
        case .hook(let id): Self.tag + "h".utf8 + id
        case .pending(let id, let digest): Self.deliveries + id + slash + digest
        case .seen(let id, let digest): Self.tag + "s".utf8 + id + slash + digest
        case .lastPush(let id): Self.tag + "p".utf8 + id
        case .checkpoint: Self.tag + "m".utf8
        case .assignment(let origin): Self.assignments + "\(origin)".utf8
        case .formerCheckpoint(let group, let origin):
            Self.formerCheckpoint(group: group) + "\(origin)".utf8
        case .pushKey: Self.tag + "v".utf8
        case .indexBytes: Self.tag + "i".utf8
        }
    }

    public init?(_ key: [UInt8]) {
        let name = key.dropFirst(Self.tag.count + 1)
        let id = Array(name.prefix { $0 != UInt8(ascii: "/") })
        let digest = Array(name.dropFirst(id.count + 1))
        switch key.dropFirst(Self.tag.count).first {
        case UInt8(ascii: "h"): self = .hook(id: id)
        case UInt8(ascii: "d"): self = .pending(id: id, digest: digest)
        case UInt8(ascii: "s"): self = .seen(id: id, digest: digest)
        default: return nil
        }
    }
}
