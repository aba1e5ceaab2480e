import Buffers
import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Commands as a proxied session receives them.
struct EncodedCommands {
    private(set) var bytes: [UInt8] = []
    private(set) var count = 0

    mutating func add(encoded command: [UInt8]) {
        bytes += command
        count += 1
    }

    mutating func add(_ arguments: [[UInt8]]) {
        add(encoded: RESPText.arrayHead(count: arguments.count))
        for argument in arguments { add(argument: argument.bytes) }
    }

    /// Adds a command of `head`, and of the `arguments` at `indices`.
    mutating func add(
        head: [[UInt8]] = [], _ arguments: RESPArguments, at indices: some Collection<Int>
    ) {
        add(encoded: RESPText.arrayHead(count: head.count + indices.count))
        for argument in head { add(argument: argument.bytes) }
        for index in indices { add(argument: arguments[index]) }
    }

    /// Adds a client's command. The replica may not know a script, so its text takes the place of
    /// its name.
    mutating func add(
        _ command: RESPCommand, _ arguments: RESPArguments, scripts: inout ShardScripts
    ) {
        guard command.namesScript, case .success(let text) = scripts.text(of: command, arguments)
        else { return add(arguments, at: 0..<arguments.count) }
        let name = command == .evalsha ? "eval" : "eval_ro"
        add(head: [Array(name.utf8), text.bytes], arguments, at: 2..<arguments.count)
    }

    private mutating func add(argument: RawSpan) {
        bytes += "$\(argument.count)\r\n".utf8
        bytes.append(bytes: argument)
        bytes += [0x0D, 0x0A]
    }
}

/// One or more commands for a proxied session, of which one has a reply that is needed. A request is
/// kept until it is answered, in case it has to go elsewhere.
final class ForwardedRequest {
    /// How long a command looks for a replica, as docs/reference/spread-redis.md promises.
    static var retryMsMax: UInt64 { 5000 }
    static var bytesMax: Int { 128 << 20 }

    private(set) var commands: EncodedCommands
    /// How many commands follow the one whose reply is needed.
    let trailing: Int
    /// Any replica of this group may run the request. nil: it is for one node, and `finish` gets
    /// `ProxyControl.notRunReply` if it has no reply from there.
    let group: Int?
    let writes: Bool
    let blocks: Bool
    /// An EXEC that depends on the keys which its proxied session watches.
    let isWatched: Bool
    let finish: (inout Shard, [UInt8]) -> Void
    private let held: HeldBytes?
    private var streamRead: ForwardedStreamRead?
    /// The proxied session's node must first have the writes of all others.
    private(set) var catchesUp = false
    /// Its position among the connection's requests; 0: it was never sent.
    private(set) var serial: UInt64 = 0
    /// Set once the request has failed, with the settings of the proxied session that had it.
    private(set) var failure: (retry: Retry, settings: ProxiedSessionSettings, atMs: UInt64)?

    init(
        _ commands: EncodedCommands, trailing: Int = 0, group: Int? = nil, writes: Bool = false,
        blocks: Bool = false, isWatched: Bool = false, streamRead: ForwardedStreamRead? = nil,
        held: HeldBytes? = nil, finish: @escaping (inout Shard, [UInt8]) -> Void
    ) {
        self.commands = commands
        self.trailing = trailing
        self.group = group
        self.writes = writes
        self.blocks = blocks
        self.isWatched = isWatched
        self.streamRead = streamRead
        self.held = held
        self.finish = finish
    }

    func requireCatchUp() { catchesUp = true }

    /// Only the first attempt takes the serial.
    func beginAttempt(serial next: UInt64) {
        if serial == 0 { serial = next }
        if let encoded = streamRead?.encodeWithIDQueries() { commands = encoded }
    }

    func handleResult(_ reply: [UInt8], repliesBefore before: Int) {
        streamRead?.resolveID(from: reply, repliesBefore: before)
    }

    func recordFailure(with settings: ProxiedSessionSettings, mayHaveRun: Bool, at nowMs: UInt64)
        -> Retry.Verdict
    {
        // A blocked command may have waited for hours between two moves.
        if blocks, let last = failure, nowMs - last.atMs > Self.retryMsMax { failure = nil }
        var retry = failure?.retry ?? Retry(at: nowMs, timeoutMs: Self.retryMsMax)
        let verdict = retry.recordFailure(isWrite: writes, mayHaveRun: mayHaveRun, at: nowMs)
        failure = (retry, settings, nowMs)
        return verdict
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

    fileprivate mutating func encodeWithIDQueries() -> EncodedCommands {
        queriedKeys = keys.filter { key in
            let id = arguments[key + keys.count]
            return Self.isRelativeID(id.bytes)
        }
        var commands = EncodedCommands()
        let name = Array("xrevrange".utf8)
        let range = ["+", "-", "count", "1"].map { Array($0.utf8) }
        for key in queriedKeys { commands.add([name, arguments[key]] + range) }
        commands.add(arguments)
        return commands
    }

    /// Takes the reply to one XREVRANGE. `before` counts back from the command's own reply.
    fileprivate mutating func resolveID(from reply: [UInt8], repliesBefore before: Int) {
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
