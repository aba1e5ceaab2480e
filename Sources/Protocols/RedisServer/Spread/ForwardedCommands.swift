import Buffers
import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// A connection's commands on spread tables that run elsewhere. The connection has a proxied
/// session on each node that it has used: a session without a socket, with the same user, table and
/// protocol.
final class ForwardedCommands {
    let connection: UInt32
    /// The connection has closed.
    var isClosed = false
    var links: [ProxyLink] = []
    var lastSerial: UInt64 = 0
    /// How many requests wait for a proxied session's reply.
    var sentCount = 0
    /// Requests that have not run. They are sent again, in order, once all others are answered.
    var bounced: [ForwardedRequest] = []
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

    func recordCommand(group: Int, on node: Origin, writes: Bool) {
        if lastNodes[group] != node { written.remove(group: group) }
        if writes { written.insert(group: group) }
        lastNodes[group] = node
    }
}

/// What a proxied session shares with its client's session.
struct ProxiedSessionSettings: Equatable {
    enum Tracking { case off, on, withoutOwnWrites }

    let table: TableNumber
    let caller: Caller
    /// The replica ends the session when this key is deleted. 0: the client has used none.
    let apiKey: UInt64
    let version: UInt8
    let readsLocally: Bool
    let tracking: Tracking
}

/// The client's end of the flow to one proxied session.
final class ProxyLink {
    struct Sent {
        let request: ForwardedRequest
        /// How many replies come before the one for the client, and how many are left in all.
        var before: Int
        var left: Int
        var reply: [UInt8] = []
        var isBounced = false
    }

    let node: Origin
    let settings: ProxiedSessionSettings
    /// Stands for the stamps of the keys that the proxied session watches. No record has such a
    /// stamp.
    var watchMark: UInt64
    var flow: Flow?
    var sent: ArraySlice<Sent> = []
    var replies = ReplySplitter()
    /// The client memory for a reply that has arrived in part.
    var held: HeldBytes?
    /// Commands that go ahead of the next request.
    var preface: [[UInt8]] = []
    /// The proxied session has taken writes that no WAIT has confirmed.
    var hasWritten = false

    init(on node: Origin, _ settings: ProxiedSessionSettings, serial: UInt64) {
        self.node = node
        self.settings = settings
        watchMark = .max - serial
    }
}

/// One or more commands for a proxied session, of which one has a reply that is needed.
final class ForwardedRequest {
    var bytes: [UInt8] = []
    fileprivate(set) var count = 0
    /// How many commands follow the one whose reply is needed.
    var trailing = 0
    /// Any replica of this group may run the request. nil: it is for one node, and `finish` gets
    /// `ProxyControl.notRunReply` if it has no reply from there.
    var group: Int?
    var writes = false
    var blocks = false
    /// An EXEC that depends on the keys which its proxied session watches.
    var isWatched = false
    /// The proxied session's node must first have the writes of all others.
    var catchesUp = false
    var serial: UInt64 = 0
    var lastBounceMs: UInt64 = 0
    /// Set once the request has bounced, with the settings of the proxied session that bounced it.
    var retry: Retry?
    var settings: ProxiedSessionSettings?
    var held: HeldBytes?
    var streamRead: ForwardedStreamRead?
    var finish: (inout Shard, [UInt8]) -> Void = { _, _ in }

    func add(encoded command: [UInt8]) {
        bytes += command
        count += 1
    }

    /// Adds a command whose arguments follow.
    func beginCommand(argumentCount: Int) { add(encoded: RESPText.arrayHead(count: argumentCount)) }

    func add(argument: RawSpan) {
        bytes += "$\(argument.count)\r\n".utf8
        bytes.append(bytes: argument)
        bytes += [0x0D, 0x0A]
    }

    func add(_ arguments: RESPArguments, from first: Int = 0) {
        if first == 0 { beginCommand(argumentCount: arguments.count) }
        for index in first..<arguments.count { add(argument: arguments[index]) }
    }
}

/// An XREAD that blocks at the end of a stream. The next replica would take `$` for a later end,
/// and skip the entries in between. So the first one is asked for the end, ahead of the command.
struct ForwardedStreamRead {
    /// The command takes up to this many times its size.
    static let memoryFactor = 16

    private var arguments: [[UInt8]]
    private let keys: Range<Int>
    /// The indices of the keys whose ends were asked for in this attempt.
    private var queriedKeys: [Int] = []

    /// nil: the command names all its ids.
    init?(_ arguments: RESPArguments) {
        let keys = StreamReadIndices(arguments).keys
        guard keys.contains(where: { Self.isRelativeID(arguments[$0 + keys.count]) })
        else {
            return nil
        }
        self.keys = keys
        self.arguments = (0..<arguments.count).map { Array(arguments[$0]) }
    }

    private static func isRelativeID(_ id: RawSpan) -> Bool {
        id.equals("$") || id.equals("+")
    }

    mutating func encodeWithIDQueries(into request: ForwardedRequest) {
        queriedKeys = keys.filter { key in
            let id = arguments[key + keys.count]
            return Self.isRelativeID(id.bytes)
        }
        request.bytes = []
        request.count = 0
        let name = Array("xrevrange".utf8)
        let range = ["+", "-", "count", "1"].map { Array($0.utf8) }
        for command in queriedKeys.map({ [name, arguments[$0]] + range }) + [arguments] {
            request.beginCommand(argumentCount: command.count)
            for argument in command { request.add(argument: argument.bytes) }
        }
    }

    /// Takes the reply to one XREVRANGE. `before` counts back from the command's own reply.
    mutating func resolveID(from reply: [UInt8], repliesBefore before: Int) {
        guard before > 0, before <= queriedKeys.count else { return }
        let index = queriedKeys[queriedKeys.count - before] + keys.count
        guard RESPText.kind(of: reply) == .other else { return }
        // The entry's head comes first, and then its id. With `+` that entry is the answer itself.
        let elements = RESPText.splitElements(Array(reply.prefix(64)))
        if elements.isEmpty {
            arguments[index] = Array("0-0".utf8)
        } else if elements.count > 1, arguments[index].elementsEqual("$".utf8),
            let id = RESPText.parseBulk(elements[1])
        {
            arguments[index] = id
        }
    }
}

/// The control messages between a node and its proxied sessions. They stay in order with the
/// client's commands and replies, and can't be confused with them: a client's ECHO is never
/// forwarded by itself, and no reply of RESP begins with `@`.
enum ProxyControl {
    /// The kind of a reply from a proxied session. The bytes of the reply decide it.
    enum Reply {
        case result, invalidation, farewell
        /// `notRunReply`, or the error of a command whose group has left since it was admitted.
        case notRun

        private static let groupHasLeft = Array(Shard.notHereReply.utf8)

        init(_ bytes: [UInt8]) {
            switch bytes {
            case ProxyControl.farewell: self = .farewell
            case ProxyControl.notRunReply, Self.groupHasLeft: self = .notRun
            default: self = RESPText.kind(of: bytes) == .push ? .invalidation : .result
            }
        }
    }

    /// In place of a reply: the command has not run. Nor will later ones about its group, which
    /// would overtake it, until `resume`.
    static let notRunReply = Array("@elsewhere\r\n".utf8)
    /// The proxied session runs nothing that it has not answered.
    static let farewell = Array("@farewell\r\n".utf8)
    static let resume = encodeCommand("echo", "resume")
    /// The proxied session waits until its node has every write that another has acknowledged.
    static let catchUp = encodeCommand("echo", "catch-up")
    /// The tag of the message that ends a blocked command. It has the error, or nothing.
    static let unblockTag: UInt8 = 1

    /// Bounces unless the proxied session's node is the first living replica of exactly these
    /// groups.
    static func expectPrimaryCommand(_ groups: GroupSet) -> [UInt8] {
        encodeCommand("echo", "\(groups.rawValue)")
    }

    static func encodeCommand(_ arguments: String...) -> [UInt8] {
        RESPText.arrayHead(count: arguments.count)
            + arguments.map { "$\($0.utf8.count)\r\n\($0)\r\n" }.joined().utf8
    }
}
