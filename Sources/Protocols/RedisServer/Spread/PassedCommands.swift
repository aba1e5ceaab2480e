import Buffers
import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// A connection's commands on spread tables that run elsewhere. The connection has a guest on each
/// node that it has used: a session without a socket, with the same user, table and protocol.
final class PassedCommands {
    let connection: UInt32
    /// The connection has closed.
    var isOver = false
    var guests: [GuestLink] = []
    var lastSerial: UInt64 = 0
    /// How many requests wait for a guest's reply.
    var sentCount = 0
    /// Requests that have not run. They are sent again, in order, once all others are answered.
    var bounced: [PassedRequest] = []
    /// The node that got the last command about each group; 0: none.
    var lastNodes = [Origin](repeating: 0, count: Slot.groups)
    /// The groups that the connection has written since it last changed their node.
    var written: GroupSet = []
    /// The most that the next WAIT may answer, because of writes on other nodes.
    var receiptsMax: Int? = nil

    init(connection: UInt32) { self.connection = connection }

    var isIdle: Bool { sentCount == 0 && bounced.isEmpty }

    func nextSerial() -> UInt64 {
        lastSerial += 1
        return lastSerial
    }

    /// Whether the group's next command could miss the connection's own writes on that node.
    func mayMissWrites(in group: Int, on node: Origin) -> Bool {
        written.has(group) && lastNodes[group] != node
    }

    func note(_ group: Int, on node: Origin, writes: Bool) {
        if lastNodes[group] != node { written.remove(group: group) }
        if writes { written.insert(group: group) }
        lastNodes[group] = node
    }
}

/// What a guest shares with its client's session.
struct GuestSettings: Equatable {
    enum Tracking { case off, on, withoutOwnWrites }

    let table: TableNumber
    let caller: Caller
    let version: UInt8
    let readsLocally: Bool
    let tracking: Tracking
}

/// The client's end of the flow to one guest.
final class GuestLink {
    struct Sent {
        let request: PassedRequest
        /// How many replies come before the one for the client, and how many are left in all.
        var before: Int
        var left: Int
        var answer: [UInt8] = []
        var isBounced = false
    }

    let node: Origin
    let settings: GuestSettings
    /// Stands for the stamps of the keys that the guest watches. No record has such a stamp.
    var watchMark: UInt64
    var flow: Flow?
    var sent: ArraySlice<Sent> = []
    var replies = ReplySplitter()
    /// The client memory for a reply that has arrived in part.
    var held: HeldBytes?
    /// Commands that go ahead of the next request.
    var preface: [[UInt8]] = []
    /// The guest has taken writes that no WAIT has confirmed.
    var hasWritten = false

    init(on node: Origin, _ settings: GuestSettings, serial: UInt64) {
        self.node = node
        self.settings = settings
        watchMark = .max - serial
    }
}

/// One or more commands for a guest, of which one has a reply that is needed.
final class PassedRequest {
    var bytes: [UInt8] = []
    fileprivate(set) var count = 0
    /// How many commands follow the one whose reply is needed.
    var trailing = 0
    /// Any replica of this group may run the request. nil: it is for one node, and `finish` gets
    /// `GuestTalk.elsewhere` if it has no reply from there.
    var group: Int?
    var writes = false
    var blocks = false
    /// An EXEC that depends on the keys which its guest watches.
    var isWatched = false
    /// The guest's node must first have the writes of all others.
    var catchesUp = false
    var serial: UInt64 = 0
    var lastBounceMs: UInt64 = 0
    /// Set once the request has bounced, with the settings of the guest that bounced it.
    var retry: Retry?
    var settings: GuestSettings?
    var held: HeldBytes?
    var streamRead: PassedStreamRead?
    var finish: (inout Shard, [UInt8]) -> Void = { _, _ in }

    func add(encoded command: [UInt8]) {
        bytes += command
        count += 1
    }

    /// Adds a command whose words follow.
    func begin(words: Int) { add(encoded: RESPText.arrayHead(count: words)) }

    func add(word: RawSpan) {
        bytes += "$\(word.count)\r\n".utf8
        bytes.append(bytes: word)
        bytes += [0x0D, 0x0A]
    }

    func add(_ words: RESPArguments, from first: Int = 0) {
        if first == 0 { begin(words: words.count) }
        for place in first..<words.count { add(word: words[place]) }
    }
}

/// An XREAD that blocks at the end of a stream. The next replica would take `$` for a later end,
/// and skip the entries in between. So the first one is asked for the end, ahead of the command.
struct PassedStreamRead {
    /// The command takes up to this many times its size.
    static let memoryFactor = 16

    private var words: [[UInt8]]
    private let keys: Range<Int>
    /// The places of the keys whose ends were asked for in this attempt.
    private var asked: [Int] = []

    /// nil: the command names all its ids.
    init?(_ words: RESPArguments) {
        let keys = StreamReadIndices(words).keys
        guard keys.contains(where: { Self.isOpen(words[$0 + keys.count]) })
        else {
            return nil
        }
        self.keys = keys
        self.words = (0..<words.count).map { Array(words[$0]) }
    }

    private static func isOpen(_ id: RawSpan) -> Bool {
        id.equals("$") || id.equals("+")
    }

    mutating func write(into request: PassedRequest) {
        asked = keys.filter { key in
            let id = words[key + keys.count]
            return Self.isOpen(id.bytes)
        }
        request.bytes = []
        request.count = 0
        let name = Array("xrevrange".utf8)
        let range = ["+", "-", "count", "1"].map { Array($0.utf8) }
        for command in asked.map({ [name, words[$0]] + range }) + [words] {
            request.begin(words: command.count)
            for word in command { request.add(word: word.bytes) }
        }
    }

    /// Takes the reply to one XREVRANGE. `before` counts back from the command's own reply.
    mutating func take(_ reply: [UInt8], before: Int) {
        guard before > 0, before <= asked.count else { return }
        let place = asked[asked.count - before] + keys.count
        guard RESPText.kind(of: reply) == .other else { return }
        // The entry's head comes first, and then its id. With `+` that entry is the answer itself.
        let elements = RESPText.splitElements(Array(reply.prefix(64)))
        if elements.isEmpty {
            words[place] = Array("0-0".utf8)
        } else if elements.count > 1, words[place].elementsEqual("$".utf8),
            let id = RESPText.parseBulk(elements[1])
        {
            words[place] = id
        }
    }
}

/// What a node and its guests say to each other besides the client's commands and replies. All of
/// it keeps its place among those: a client's ECHO is never passed by itself, and no reply of RESP
/// begins with `@`.
enum GuestTalk {
    /// What a guest has sent. Only bytes come from another node, and they are told apart here.
    enum Reply {
        case answer, invalidation, farewell
        /// `elsewhere`, or the error of a command whose group has left since it was admitted.
        case notRun

        private static let groupHasLeft = Array(Shard.notHereReply.utf8)

        init(_ bytes: [UInt8]) {
            switch bytes {
            case GuestTalk.farewell: self = .farewell
            case GuestTalk.elsewhere, Self.groupHasLeft: self = .notRun
            default: self = RESPText.kind(of: bytes) == .push ? .invalidation : .answer
            }
        }
    }

    /// In place of a reply: the command has not run. Nor will later ones about its group, which
    /// would overtake it, until `resume`.
    static let elsewhere = Array("@elsewhere\r\n".utf8)
    /// The guest runs nothing that it has not answered.
    static let farewell = Array("@farewell\r\n".utf8)
    static let resume = command("echo", "resume")
    /// The guest waits until its node has every write that another has acknowledged.
    static let catchUp = command("echo", "catch-up")
    /// The tag of the message that ends a blocked command. It has the error, or nothing.
    static let unblockTag: UInt8 = 1

    /// Bounces unless the guest's node is the first living replica of exactly these groups.
    static func expect(_ groups: GroupSet) -> [UInt8] { command("echo", "\(groups.rawValue)") }

    static func command(_ words: String...) -> [UInt8] {
        RESPText.arrayHead(count: words.count)
            + words.map { "$\($0.utf8.count)\r\n\($0)\r\n" }.joined().utf8
    }
}
