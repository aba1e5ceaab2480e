/// What happened to a key, under the name that Redis' keyspace notifications use.
public enum KeyEvent: String {
    case set, del, expire, persist, expired, evicted, append, setrange, incrby, incrbyfloat
    case renameFrom = "rename_from"
    case renameTo = "rename_to"
    case copyTo = "copy_to"
    case restore
    case moveFrom = "move_from"
    case moveTo = "move_to"
    case setbit, pfadd, sortstore, geosearchstore, georadiusstore
    case lpush, rpush, lpop, rpop, lset, ltrim, lrem, linsert
    case hset, hdel, hincrby, hincrbyfloat, hexpire, hpersist, hexpired
    case sadd, srem, spop, sinterstore, sunionstore, sdiffstore
    case zadd, zincr, zrem, zpopmin, zpopmax, zremrangebyrank, zremrangebyscore, zremrangebylex
    case zrangestore, zunionstore, zinterstore, zdiffstore
    case xadd, xtrim, xdel, xsetid
    case xgroupCreate = "xgroup-create"
    case xgroupSetID = "xgroup-setid"
    case xgroupDestroy = "xgroup-destroy"
    case xgroupCreateConsumer = "xgroup-createconsumer"
    case xgroupDeleteConsumer = "xgroup-delconsumer"
    /// The key was created. The event of the command that created it follows.
    case new

    public var classes: KeyEventClasses {
        switch self {
        case .set, .append, .setrange, .incrby, .incrbyfloat, .setbit, .pfadd: .string
        case .del, .expire, .persist, .renameFrom, .renameTo, .copyTo, .restore, .moveFrom, .moveTo:
            .generic
        case .expired: .expired
        case .evicted: .evicted
        case .new: .new
        case .lpush, .rpush, .lpop, .rpop, .lset, .ltrim, .lrem, .linsert, .sortstore: .list
        case .hset, .hdel, .hincrby, .hincrbyfloat, .hexpire, .hpersist, .hexpired: .hash
        case .sadd, .srem, .spop, .sinterstore, .sunionstore, .sdiffstore: .set
        case .zadd, .zincr, .zrem, .zpopmin, .zpopmax, .zremrangebyrank, .zremrangebyscore,
            .zremrangebylex, .zrangestore, .zunionstore, .zinterstore, .zdiffstore,
            .geosearchstore, .georadiusstore:
            .sortedSet
        case .xadd, .xtrim, .xdel, .xsetid, .xgroupCreate, .xgroupSetID, .xgroupDestroy,
            .xgroupCreateConsumer, .xgroupDeleteConsumer:
            .stream
        }
    }
}

/// The classes of events that `notify-keyspace-events` selects.
public struct KeyEventClasses: OptionSet, Sendable {
    public let rawValue: UInt32

    public static let keyspace = KeyEventClasses(rawValue: 1 << 0)
    public static let keyevent = KeyEventClasses(rawValue: 1 << 1)
    static let generic = KeyEventClasses(rawValue: 1 << 2)
    static let string = KeyEventClasses(rawValue: 1 << 3)
    static let list = KeyEventClasses(rawValue: 1 << 4)
    static let set = KeyEventClasses(rawValue: 1 << 5)
    static let hash = KeyEventClasses(rawValue: 1 << 6)
    static let sortedSet = KeyEventClasses(rawValue: 1 << 7)
    static let expired = KeyEventClasses(rawValue: 1 << 8)
    static let evicted = KeyEventClasses(rawValue: 1 << 9)
    static let stream = KeyEventClasses(rawValue: 1 << 10)
    static let new = KeyEventClasses(rawValue: 1 << 13)

    /// The key of the internal record that stores the value from CONFIG SET.
    public static let storedName = Array("_notify-keyspace-events".utf8)

    /// Redis' letters, in its order. Letters for types that do not exist here are accepted and
    /// select nothing.
    private static let letters: [(Character, KeyEventClasses)] = [
        ("g", .generic), ("$", .string), ("l", .list),
        ("s", .set), ("h", .hash), ("z", .sortedSet), ("x", .expired), ("e", .evicted),
        ("t", .stream), ("d", KeyEventClasses(rawValue: 1 << 11)),
        ("K", .keyspace), ("E", .keyevent), ("m", KeyEventClasses(rawValue: 1 << 12)),
        ("n", .new),
    ]
    /// The classes that the letter `A` selects: the first ten in `letters`.
    private static var all: KeyEventClasses {
        letters.prefix(10).reduce(into: []) { $0.insert($1.1) }
    }

    public init(rawValue: UInt32) { self.rawValue = rawValue }

    public init?(_ text: String) {
        self = []
        for letter in text {
            if letter == "A" {
                formUnion(Self.all)
            } else if let known = Self.letters.first(where: { $0.0 == letter }) {
                insert(known.1)
            } else {
                return nil
            }
        }
    }

    public var text: String {
        var text = ""
        let isAll = isSuperset(of: Self.all)
        if isAll { text = "A" }
        for (index, (letter, one)) in Self.letters.enumerated()
        where contains(one) && !(isAll && index < 10) {
            text.append(letter)
        }
        return text
    }
}
