import Keyspace
import Machine
import Synchronization
import Wire

/// What happened to a key, under the name that Redis' keyspace notifications use.
enum KeyEvent: String {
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
    /// The key was created. The event of the command that created it follows.
    case new

    var classes: KeyEventClasses {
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
        }
    }
}

/// The classes of events that `notify-keyspace-events` selects.
struct KeyEventClasses: OptionSet {
    let rawValue: UInt32

    static let keyspace = KeyEventClasses(rawValue: 1 << 0)
    static let keyevent = KeyEventClasses(rawValue: 1 << 1)
    static let generic = KeyEventClasses(rawValue: 1 << 2)
    static let string = KeyEventClasses(rawValue: 1 << 3)
    static let list = KeyEventClasses(rawValue: 1 << 4)
    static let set = KeyEventClasses(rawValue: 1 << 5)
    static let hash = KeyEventClasses(rawValue: 1 << 6)
    static let sortedSet = KeyEventClasses(rawValue: 1 << 7)
    static let expired = KeyEventClasses(rawValue: 1 << 8)
    static let evicted = KeyEventClasses(rawValue: 1 << 9)
    static let new = KeyEventClasses(rawValue: 1 << 13)

    /// The key of the internal record that stores the value from CONFIG SET.
    static let storedName = Array("_notify-keyspace-events".utf8)

    /// Redis' letters, in its order. Letters for types that do not exist here are accepted and
    /// select nothing.
    private static let letters: [(Character, KeyEventClasses)] = [
        ("g", .generic), ("$", .string), ("l", .list),
        ("s", .set), ("h", .hash), ("z", .sortedSet), ("x", .expired), ("e", .evicted),
        ("t", KeyEventClasses(rawValue: 1 << 10)), ("d", KeyEventClasses(rawValue: 1 << 11)),
        ("K", .keyspace), ("E", .keyevent), ("m", KeyEventClasses(rawValue: 1 << 12)),
        ("n", .new),
    ]
    /// The classes that the letter `A` selects: the first ten in `letters`.
    private static var all: KeyEventClasses {
        letters.prefix(10).reduce(into: []) { $0.insert($1.1) }
    }

    init(rawValue: UInt32) { self.rawValue = rawValue }

    init?(_ text: String) {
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

    var text: String {
        var text = ""
        let isAll = isSuperset(of: Self.all)
        if isAll { text = "A" }
        for (place, (letter, one)) in Self.letters.enumerated()
        where contains(one) && !(isAll && place < 10) {
            text.append(letter)
        }
        return text
    }
}

/// Keyspace notifications: a message for each change, on channels that clients subscribe to.
extension Shard {
    /// Whether keyspace notifications are on. Every write checks this, so it must stay a single
    /// load.
    @inline(__always)
    var notifies: Bool { unsafe state.pointee.keyEvents.load(ordering: .relaxed) != 0 }

    var notifiedEvents: String {
        KeyEventClasses(rawValue: unsafe state.pointee.keyEvents.load(ordering: .relaxed)).text
    }

    /// Sets `notify-keyspace-events` and stores it for later restarts. False: the text has a letter
    /// that Redis does not know.
    mutating func setNotifiedEvents(_ text: String) -> Bool {
        guard let classes = KeyEventClasses(text) else { return false }
        unsafe state.pointee.keyEvents.store(classes.rawValue, ordering: .relaxed)
        _ = storeSetting(KeyEventClasses.storedName, classes.text, ticket: PendingReplies.noTicket)
        return true
    }

    mutating func notify(
        _ event: KeyEvent, _ key: UnsafeRawBufferPointer, _ context: RESPContext
    ) {
        unsafe notify(event, key, in: context.table)
    }

    private mutating func notify(
        _ event: KeyEvent, _ key: UnsafeRawBufferPointer, in table: TableNumber
    ) {
        // A strong write is announced when it is merged.
        if isDrafting { return }
        let chosen = unsafe KeyEventClasses(
            rawValue: state.pointee.keyEvents.load(ordering: .relaxed))
        // Key names in a user's private space must not be revealed to others.
        guard !chosen.isDisjoint(with: event.classes), let database = selectArgument(of: table),
            store.tables[table].space == .shared
        else { return }
        let key = unsafe Array(key)
        let name = Array(event.rawValue.utf8)
        var context = RESPContext(table: table)
        context.asker = unsafe Asker(resp.pointee.changedOwner)
        context.step = .keyEvent
        if chosen.contains(.keyspace) {
            announce(Array("__keyspace@\(database)__:".utf8) + key, name, context)
        }
        if chosen.contains(.keyevent) {
            announce(Array("__keyevent@\(database)__:".utf8) + name, key, context)
        }
    }

    /// Delivers a message to the subscribers of all shards. The other shards send no reply: nobody
    /// needs the number of receivers.
    private mutating func announce(
        _ channel: [UInt8], _ message: [UInt8], _ context: RESPContext
    ) {
        guard let facts = unsafe Self.facts(.publish, resp) else { return }
        PackedCommand([Array("publish".utf8), channel, message]).withWords { words in
            for shard in unsafe 0..<state.pointee.shardCount where shard != number {
                post(facts, words, context, to: shard, ticket: 0)
            }
            deliverKeyEvent(words, context)
        }
    }

    /// Notifies of a new key, and of a change that no RESP command has announced: one made over
    /// another protocol, an expiry, or an eviction.
    mutating func announce(_ change: Change) {
        unsafe resp.pointee.changedOwner = change.record.owner
        let lostFields = store.expiresFields && change.position == 0
        let first: KeyEvent? = lostFields ? .hexpired : change.isCreation ? .new : nil
        let event: KeyEvent? =
            switch change.kind {
            case .updated where lostFields: nil
            case .updated, .deleted:
                unsafe resp.pointee.sendsOwnEvents ? nil : change.kind == .updated ? .set : .del
            case .expired: lostFields ? .del : .expired
            case .evicted: .evicted
            }
        if let first { unsafe notify(first, change.record.key, in: change.table) }
        if let event { unsafe notify(event, change.record.key, in: change.table) }
    }
}
