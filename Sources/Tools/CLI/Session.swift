import NodeAccess
import Wire

/// A conversation with a server: connects when needed and again when it was lost, sends commands,
/// prints replies, and keeps track of what a reply changes (database, transaction, protocol).
struct Session {
    enum Outcome: Equatable {
        case done
        /// The server returned an error or could not be reached.
        case failed
        case quit
    }

    private(set) var settings: Settings
    private let format: ReplyText.Format
    private let isInteractive: Bool
    /// Whether this program handles `watch table/key` itself.
    private let watches: Bool
    private var link: Link?
    private var parser = RESPReplyParser()
    /// A number, or the name of a table.
    private var database: String
    private(set) var isInTransaction = false
    /// The cluster members to fail over to; nil if the session stays with its server.
    var topology: Topology?

    /// The limit on cluster redirections of one command, which stops redirect loops.
    private static let hopsMax = 16

    init(
        _ settings: Settings, format: ReplyText.Format, isInteractive: Bool, watches: Bool = true
    ) {
        self.settings = settings
        self.format = format
        self.isInteractive = isInteractive
        self.watches = watches
        database = "\(settings.database)"
    }

    var prompt: String {
        guard link != nil else { return "not connected> " }
        let host = settings.host.contains(":") ? "[\(settings.host)]" : settings.host
        let suffix = database == "0" ? "" : "[\(database)]"
        return "\(host):\(settings.port)\(suffix)\(isInTransaction ? "(TX)" : "")> "
    }

    var isConnected: Bool { link != nil }

    // MARK: Output

    private func printOutput(_ bytes: [UInt8]) { FileIO.write(to: 1, bytes) }

    private func printError(_ text: String) { Program.printError(text) }

    /// Prints a reply. An error goes to stdout at the prompt, and to stderr otherwise.
    private func printReply(_ value: RESPValue, isPlain: Bool = false) -> Outcome {
        guard case .error(let bytes) = value else {
            printOutput(ReplyText.render(value, as: format, isPlain: isPlain))
            return .done
        }
        if isInteractive {
            printOutput(ReplyText.render(value, as: format))
        } else {
            FileIO.write(to: 2, bytes + [0x0A])
        }
        return .failed
    }

    // MARK: Connecting

    mutating func connect() -> Bool {
        link = nil
        parser = RESPReplyParser()
        isInTransaction = false
        switch Link.open(host: settings.host, port: settings.port, tls: settings.tls) {
        case .failure(let failure):
            printError("Could not connect to \(settings.host):\(settings.port): \(failure.reason)")
            if let notice = settings.serviceNotice { printError("needletail-cli: \(notice)") }
            return false
        case .success(let link): self.link = link
        }
        guard authenticateAndConfigure() else { return false }
        topology?.subscribe(
            host: settings.host, port: settings.port, tls: settings.tls, login: login)
        return true
    }

    /// Connects to the server again, or else to another member of its cluster.
    private mutating func reconnect() -> Bool {
        if connect() { return true }
        let host = settings.host
        let port = settings.port
        for member in topology?.others ?? [] {
            settings.host = member.host
            settings.port = member.port
            guard connect() else { continue }
            printError("-> Switching to the node at \(member.host):\(member.port)")
            return true
        }
        settings.host = host
        settings.port = port
        return false
    }

    private var login: [String] {
        if let password = settings.servicePassword { return ["AUTH", "admin", password] }
        guard let password = settings.password, !password.isEmpty else { return [] }
        return ["AUTH"] + (settings.user.map { [$0] } ?? []) + [password]
    }

    /// Sets up a new connection with AUTH, HELLO and SELECT, as needed.
    private mutating func authenticateAndConfigure() -> Bool {
        if !login.isEmpty, !sendSetupCommand(login) { printError("Warning: AUTH failed") }
        if settings.protocolVersion == 3, !sendSetupCommand(["HELLO", "3"]) {
            settings.protocolVersion = 2
        }
        if database != "0", !sendSetupCommand(["SELECT", database]) { database = "0" }
        return link != nil
    }

    private mutating func sendSetupCommand(_ arguments: [String]) -> Bool {
        switch sendAndAwaitReply(arguments.map { Array($0.utf8) }) {
        case .reply(.error(let text)):
            printError(String(decoding: text, as: UTF8.self))
            return false
        case .reply: return true
        case .lost(let reason):
            printError("Error: \(reason)")
            return false
        case .interrupted: return false
        }
    }

    private enum CommandOutcome { case reply(RESPValue), lost(String), interrupted }

    private mutating func sendAndAwaitReply(_ arguments: [[UInt8]]) -> CommandOutcome {
        guard let link, link.send(Self.encodeCommand(arguments)) else {
            self.link = nil
            return .lost("Server closed the connection")
        }
        return nextReply()
    }

    /// Pipelines commands and returns their replies without printing them. nil: a reply is missing,
    /// and the error has been printed.
    mutating func sendPipeline(_ commands: [[[UInt8]]]) -> [RESPValue]? {
        if link == nil, !connect() { return nil }
        guard let link, link.send(commands.flatMap(Self.encodeCommand)) else { return nil }
        var replies: [RESPValue] = []
        while replies.count < commands.count {
            switch nextReply() {
            case .reply(.error(let text)) where commands.count == 1:
                printError(String(decoding: text, as: UTF8.self))
                return nil
            case .reply(.push): continue
            case .reply(let value): replies.append(value)
            case .lost(let reason):
                printError("Error: \(reason)")
                return nil
            case .interrupted: return nil
            }
        }
        return replies
    }

    private static let pagesOfNames = 20
    private static let namesMax = 100

    /// The key names that a brief scan finds, for completion. Names that need quotes are left out.
    mutating func scanKeyNames(beginningWith start: String) -> [String] {
        guard link?.isClosed == false, !isInTransaction else { return [] }
        let special = Set("*?[]\\")
        let pattern = start.map { special.contains($0) ? "\\\($0)" : "\($0)" }.joined() + "*"
        var found: Set<String> = []
        var cursor = "0"
        for _ in 0..<Self.pagesOfNames {
            let arguments = ["SCAN", cursor, "MATCH", pattern, "COUNT", "1000"].map {
                Array($0.utf8)
            }
            guard case .array(let parts)? = sendPipeline([arguments])?.first, parts.count == 2,
                case .bulk(let next) = parts[0], case .array(let items) = parts[1]
            else { return [] }
            for case .bulk(let name) in items
            where CommandTokenizer.split(name) == .arguments([name]) {
                found.insert(String(decoding: name, as: UTF8.self))
            }
            cursor = String(decoding: next, as: UTF8.self)
            if cursor == "0" || found.count >= Self.namesMax { break }
        }
        return found.sorted()
    }

    /// Hands the logged-in connection to the caller for exclusive use.
    mutating func takeLink() -> Link? {
        guard link != nil || connect() else { return nil }
        defer { link = nil }
        return link
    }

    /// The next reply.
    private mutating func nextReply() -> CommandOutcome {
        while let link {
            switch parser.nextReply() {
            case .reply(let value): return .reply(value)
            case .violation(let what):
                self.link = nil
                return .lost("Protocol error, \(what)")
            case .needMore: break
            }
            switch link.receive() {
            case .bytes(let bytes): parser.feed(bytes)
            case .nothing: continue
            case .interrupted: return .interrupted
            case .closed(let reason):
                self.link = nil
                return .lost(reason)
            }
        }
        return .lost("Not connected")
    }

    static func encodeCommand(_ arguments: [[UInt8]]) -> [UInt8] {
        var bytes = Array("*\(arguments.count)\r\n".utf8)
        for argument in arguments {
            bytes += Array("$\(argument.count)\r\n".utf8) + argument + [13, 10]
        }
        return bytes
    }

    // MARK: Commands

    /// Runs one command. At the prompt, a leading number repeats it.
    mutating func run(_ arguments: [[UInt8]]) -> Outcome {
        var arguments = arguments
        var times = 1
        // `5 PING` at the prompt runs PING five times.
        if isInteractive, arguments.count > 1,
            let number = Int(String(decoding: arguments[0], as: UTF8.self))
        {
            guard number > 0 else {
                printError("Error: the repeat count must be a positive number")
                return .failed
            }
            times = number
            arguments.removeFirst()
        }
        var outcome = Outcome.done
        for turn in 0..<times where outcome != .quit {
            outcome = runOnce(arguments)
            if settings.pauseMs > 0, turn + 1 < times, Watch.pause(ms: settings.pauseMs) { break }
        }
        return outcome
    }

    private mutating func runOnce(_ arguments: [[UInt8]]) -> Outcome {
        guard let first = arguments.first else { return .done }
        let text = arguments.map { String(decoding: $0, as: UTF8.self) }
        let name = text[0].lowercased()
        if let outcome = runBuiltIn(name, text: text, arguments: arguments) { return outcome }
        if let link, link.isClosed {
            self.link = nil
            printError("The server had closed the connection; connecting again")
            if isInTransaction { printError("The open transaction was discarded") }
        }
        topology?.applyUpdates()
        if link == nil, !reconnect() { return .failed }
        return runOnServer(
            arguments, name: name, isPlain: Self.hasPlainTextReply(text), named: first)
    }

    /// Runs a built-in command of this program; nil if the command is for the server.
    private mutating func runBuiltIn(_ name: String, text: [String], arguments: [[UInt8]])
        -> Outcome?
    {
        switch name {
        case "help", "?":
            printOutput(
                Array(HelpText.page(for: Array(text.dropFirst()), colors: isInteractive).utf8))
            return .done
        case "quit", "exit": return isInteractive ? .quit : nil
        case "clear" where isInteractive:
            printOutput(Array("\u{1B}[H\u{1B}[2J".utf8))
            return .done
        case "connect" where isInteractive && text.count == 3:
            guard Settings.isHost(text[1]), let port = UInt16(text[2]) else {
                printError("Error: connect takes a host and a port")
                return .failed
            }
            if topology != nil { topology = Topology() }
            settings.host = text[1]
            settings.port = port
            return connect() ? .done : .failed
        // WATCH goes to the server. Lower-case `watch table/key` is the built-in command.
        case "watch"
        where watches && text[0] == "watch" && !isInTransaction && arguments.count > 1
            && arguments.dropFirst().allSatisfy({
                $0.contains(UInt8(ascii: "/")) || ChangeText.Filter($0) != nil
            }):
            let filters = arguments.dropFirst().compactMap(ChangeText.Filter.init)
            let watch = Watch(
                host: settings.host, port: settings.port, tls: settings.tls,
                topics: arguments.dropFirst().filter { ChangeText.Filter($0) == nil },
                apiKey: settings.credentialForHTTP,
                text: ChangeText(filters: filters, isForPeople: format == .standard),
                out: { FileIO.write(to: 1, $0) },
                printError: { FileIO.write(to: 2, Array(($0 + "\n").utf8)) })
            return watch.run() ? .done : .failed
        default: return nil
        }
    }

    private static let unknownCommandText =
        "ERR unknown command; it is not shown, because it may hold a password"

    private mutating func runOnServer(
        _ arguments: [[UInt8]], name: String, isPlain: Bool, named first: [UInt8]
    ) -> Outcome {
        let streams = ["subscribe", "psubscribe", "ssubscribe", "monitor"].contains(name)
        var hops = 0
        var result = sendAndAwaitReply(arguments)
        while true {
            switch result {
            case .interrupted:
                // Reconnect: the reply may still arrive, and would be mistaken for that of the next
                // command.
                link = nil
                _ = connect()
                return .failed
            case .lost(let reason):
                printError("Error: \(reason)")
                if !["quit", "shutdown"].contains(name) {
                    printError("The command may or may not have been executed")
                }
                return .failed
            case .reply(.push(let items)) where !streams:
                // A push message arrived between the command and its reply.
                printOutput(ReplyText.render(.push(items), as: format))
                result = nextReply()
            case .reply(.error(let bytes))
            where hops < Self.hopsMax && !isInTransaction && followRedirection(bytes):
                hops += 1
                result = sendAndAwaitReply(arguments)
            // The server repeats the arguments, as for `needletail-cli localhost -a PASSWORD`.
            case .reply(.error(let bytes))
            where bytes.starts(with: "ERR unknown ".utf8)
                && [arguments, Array(arguments.dropFirst())].contains(
                    where: History.mayContainPassword(arguments:)):
                return printReply(.error(Array(Self.unknownCommandText.utf8)))
            case .reply(let value):
                let outcome = printReply(value, isPlain: isPlain)
                // EXEC ends a transaction even if it fails.
                if name == "exec" { isInTransaction = false }
                if outcome == .done { updateState(after: name, arguments: arguments, reply: value) }
                guard streams, outcome == .done else { return outcome }
                return printPushedMessages()
            }
        }
    }

    /// Prints incoming messages until Ctrl-C, or until the connection ends.
    private mutating func printPushedMessages() -> Outcome {
        if isInteractive { printOutput(Array("Reading messages... (press Ctrl-C to quit)\n".utf8)) }
        while true {
            switch nextReply() {
            case .reply(let value): _ = printReply(value)
            case .interrupted:
                // Reconnect: that ends the message stream on every server.
                link = nil
                return connect() ? .done : .failed
            case .lost(let reason):
                printError("Error: \(reason)")
                return .failed
            }
        }
    }

    /// Follows a MOVED or ASK redirection. False: the error is not a redirection. Not for a queued
    /// command, which would run by itself on the new connection.
    private mutating func followRedirection(_ error: [UInt8]) -> Bool {
        let fields = String(decoding: error, as: UTF8.self).split(separator: " ")
        guard fields.count == 3, fields[0] == "MOVED" || fields[0] == "ASK",
            let colon = fields[2].lastIndex(of: ":"),
            let port = UInt16(fields[2][fields[2].index(after: colon)...])
        else { return false }
        let host = String(fields[2][..<colon].filter { $0 != "[" && $0 != "]" })
        if isInteractive {
            printOutput(
                Array("-> Redirected to slot [\(fields[1])] located at \(fields[2])\n".utf8))
        }
        if !host.isEmpty { settings.host = host }
        settings.port = port
        guard connect() else { return false }
        if fields[0] == "ASK" { _ = sendSetupCommand(["ASKING"]) }
        return true
    }

    /// Updates the session's state after a command has run.
    private mutating func updateState(
        after name: String, arguments: [[UInt8]], reply value: RESPValue
    ) {
        let text = arguments.map { String(decoding: $0, as: UTF8.self) }
        switch name {
        case "select":
            if let selected = text.dropFirst().first { database = selected }
        case "multi": isInTransaction = true
        case "discard": isInTransaction = false
        case "hello":
            if let number = text.dropFirst().first.flatMap(Int.init) {
                settings.protocolVersion = number
            }
        case "auth":
            settings.user = text.count > 2 ? text[1] : nil
            settings.password = text.last
            topology?.subscribe(
                host: settings.host, port: settings.port, tls: settings.tls, login: login)
        case "reset":
            database = "0"
            isInTransaction = false
            settings.protocolVersion = 2
            settings.password = nil
        case "quit": link = nil
        default: break
        }
    }

    /// Replies that are a page of text, which quotes would make unreadable.
    private static func hasPlainTextReply(_ arguments: [String]) -> Bool {
        let sub = arguments.count > 1 ? arguments[1].lowercased() : ""
        return switch arguments[0].lowercased() {
        case "info", "lolwut": true
        case "cluster": sub == "info" || sub == "nodes"
        case "client": sub == "list" || sub == "info"
        case "memory": sub == "doctor" || sub == "malloc-stats"
        case "latency": sub == "graph" || sub == "doctor"
        case "debug": sub == "htstats" || sub == "htstats-key"
        default: false
        }
    }
}
