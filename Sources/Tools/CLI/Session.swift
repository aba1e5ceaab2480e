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
    private let form: ReplyText.Form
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
        _ settings: Settings, form: ReplyText.Form, isInteractive: Bool, watches: Bool = true
    ) {
        self.settings = settings
        self.form = form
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

    private func out(_ bytes: [UInt8]) { Files.write(1, bytes) }

    private func printError(_ text: String) { Files.write(2, Array((text + "\n").utf8)) }

    /// Prints a reply. An error goes to stdout at the prompt, and to stderr otherwise.
    private func show(_ value: RESPValue, isPlain: Bool = false) -> Outcome {
        guard case .error(let bytes) = value else {
            out(ReplyText.render(value, form, isPlain: isPlain))
            return .done
        }
        if isInteractive {
            out(ReplyText.render(value, form))
        } else {
            Files.write(2, bytes + [0x0A])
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
        guard introduce() else { return false }
        topology?.follow(host: settings.host, port: settings.port, tls: settings.tls, login: login)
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
    private mutating func introduce() -> Bool {
        if !login.isEmpty, !isTaken(login) { printError("Warning: AUTH failed") }
        if settings.protocolVersion == 3, !isTaken(["HELLO", "3"]) {
            settings.protocolVersion = 2
        }
        if database != "0", !isTaken(["SELECT", database]) { database = "0" }
        return link != nil
    }

    private mutating func isTaken(_ words: [String]) -> Bool {
        switch ask(words.map { Array($0.utf8) }) {
        case .reply(.error(let text)):
            printError(String(decoding: text, as: UTF8.self))
            return false
        case .reply: return true
        case .lost(let why):
            printError("Error: \(why)")
            return false
        case .interrupted: return false
        }
    }

    private enum CommandOutcome { case reply(RESPValue), lost(String), interrupted }

    private mutating func ask(_ words: [[UInt8]]) -> CommandOutcome {
        guard let link, link.send(Self.request(words)) else {
            self.link = nil
            return .lost("Server closed the connection")
        }
        return nextReply()
    }

    /// Pipelines commands and returns their replies without printing them. nil: a reply is missing,
    /// and the error has been printed.
    mutating func replies(to commands: [[[UInt8]]]) -> [RESPValue]? {
        if link == nil, !connect() { return nil }
        guard let link, link.send(commands.flatMap(Self.request)) else { return nil }
        var replies: [RESPValue] = []
        while replies.count < commands.count {
            switch nextReply() {
            case .reply(.error(let text)) where commands.count == 1:
                printError(String(decoding: text, as: UTF8.self))
                return nil
            case .reply(.push): continue
            case .reply(let value): replies.append(value)
            case .lost(let why):
                printError("Error: \(why)")
                return nil
            case .interrupted: return nil
            }
        }
        return replies
    }

    private static let pagesOfNames = 20
    private static let namesMax = 100

    /// The key names that a brief scan finds, for completion. Names that need quotes are left out.
    mutating func names(beginningWith start: String) -> [String] {
        guard link?.isOver == false, !isInTransaction else { return [] }
        let special = Set("*?[]\\")
        let pattern = start.map { special.contains($0) ? "\\\($0)" : "\($0)" }.joined() + "*"
        var found: Set<String> = []
        var cursor = "0"
        for _ in 0..<Self.pagesOfNames {
            let words = ["SCAN", cursor, "MATCH", pattern, "COUNT", "1000"].map { Array($0.utf8) }
            guard case .array(let parts)? = replies(to: [words])?.first, parts.count == 2,
                case .bulk(let next) = parts[0], case .array(let items) = parts[1]
            else { return [] }
            for case .bulk(let name) in items where Words.split(name) == .words([name]) {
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
            case .closed(let why):
                self.link = nil
                return .lost(why)
            }
        }
        return .lost("Not connected")
    }

    static func request(_ words: [[UInt8]]) -> [UInt8] {
        var bytes = Array("*\(words.count)\r\n".utf8)
        for word in words { bytes += Array("$\(word.count)\r\n".utf8) + word + [13, 10] }
        return bytes
    }

    // MARK: Commands

    /// Runs one command. At the prompt, a leading number repeats it.
    mutating func run(_ words: [[UInt8]]) -> Outcome {
        var words = words
        var times = 1
        // `5 PING` at the prompt runs PING five times.
        if isInteractive, words.count > 1,
            let number = Int(String(decoding: words[0], as: UTF8.self))
        {
            guard number > 0 else {
                printError("Error: the repeat count must be a positive number")
                return .failed
            }
            times = number
            words.removeFirst()
        }
        var outcome = Outcome.done
        for turn in 0..<times where outcome != .quit {
            outcome = once(words)
            if settings.pauseMs > 0, turn + 1 < times, Watch.pause(ms: settings.pauseMs) { break }
        }
        return outcome
    }

    private mutating func once(_ words: [[UInt8]]) -> Outcome {
        guard let first = words.first else { return .done }
        let text = words.map { String(decoding: $0, as: UTF8.self) }
        let name = text[0].lowercased()
        if let outcome = own(name, text, words) { return outcome }
        if let link, link.isOver {
            self.link = nil
            printError("The server had closed the connection; connecting again")
            if isInTransaction { printError("The open transaction was discarded") }
        }
        topology?.update()
        if link == nil, !reconnect() { return .failed }
        return exchange(words, name: name, isPlain: Self.isPlain(text), named: first)
    }

    /// Runs a built-in command of this program; nil if the command is for the server.
    private mutating func own(_ name: String, _ text: [String], _ words: [[UInt8]]) -> Outcome? {
        switch name {
        case "help", "?":
            out(Array(HelpText.page(for: Array(text.dropFirst()), colors: isInteractive).utf8))
            return .done
        case "quit", "exit": return isInteractive ? .quit : nil
        case "clear" where isInteractive:
            out(Array("\u{1B}[H\u{1B}[2J".utf8))
            return .done
        case "connect" where isInteractive && text.count == 3:
            guard let port = UInt16(text[2]) else { return nil }
            if topology != nil { topology = Topology() }
            settings.host = text[1]
            settings.port = port
            return connect() ? .done : .failed
        // WATCH goes to the server. Lower-case `watch table/key` is the built-in command.
        case "watch"
        where watches && text[0] == "watch" && !isInTransaction && words.count > 1
            && words.dropFirst().allSatisfy({
                $0.contains(UInt8(ascii: "/")) || ChangeText.Filter($0) != nil
            }):
            let filters = words.dropFirst().compactMap(ChangeText.Filter.init)
            let watch = Watch(
                host: settings.host, port: settings.port, tls: settings.tls,
                topics: words.dropFirst().filter { ChangeText.Filter($0) == nil },
                apiKey: settings.credentialForHTTP,
                text: ChangeText(filters: filters, isForPeople: form == .standard),
                out: { Files.write(1, $0) },
                printError: { Files.write(2, Array(($0 + "\n").utf8)) })
            return watch.run() ? .done : .failed
        default: return nil
        }
    }

    private mutating func exchange(
        _ words: [[UInt8]], name: String, isPlain: Bool, named first: [UInt8]
    ) -> Outcome {
        let streams = ["subscribe", "psubscribe", "ssubscribe", "monitor"].contains(name)
        var hops = 0
        var answer = ask(words)
        while true {
            switch answer {
            case .interrupted:
                // Reconnect: the reply may still arrive, and would be mistaken for that of the next
                // command.
                link = nil
                _ = connect()
                return .failed
            case .lost(let why):
                printError("Error: \(why)")
                if !["quit", "shutdown"].contains(name) {
                    printError("The command may or may not have been executed")
                }
                return .failed
            case .reply(.push(let items)) where !streams:
                // A push message arrived between the command and its reply.
                out(ReplyText.render(.push(items), form))
                answer = nextReply()
            case .reply(.error(let bytes))
            where hops < Self.hopsMax && !isInTransaction && follow(bytes):
                hops += 1
                answer = ask(words)
            case .reply(let value):
                let outcome = show(value, isPlain: isPlain)
                // EXEC ends a transaction even if it fails.
                if name == "exec" { isInTransaction = false }
                if outcome == .done { note(name, words, value) }
                guard streams, outcome == .done else { return outcome }
                return listen()
            }
        }
    }

    /// Prints incoming messages until Ctrl-C, or until the connection ends.
    private mutating func listen() -> Outcome {
        if isInteractive { out(Array("Reading messages... (press Ctrl-C to quit)\n".utf8)) }
        while true {
            switch nextReply() {
            case .reply(let value): _ = show(value)
            case .interrupted:
                // Reconnect: that ends the message stream on every server.
                link = nil
                return connect() ? .done : .failed
            case .lost(let why):
                printError("Error: \(why)")
                return .failed
            }
        }
    }

    /// Follows a MOVED or ASK redirection. False: the error is not a redirection. Not for a queued
    /// command, which would run by itself on the new connection.
    private mutating func follow(_ error: [UInt8]) -> Bool {
        let words = String(decoding: error, as: UTF8.self).split(separator: " ")
        guard words.count == 3, words[0] == "MOVED" || words[0] == "ASK",
            let colon = words[2].lastIndex(of: ":"),
            let port = UInt16(words[2][words[2].index(after: colon)...])
        else { return false }
        let host = String(words[2][..<colon].filter { $0 != "[" && $0 != "]" })
        if isInteractive {
            out(Array("-> Redirected to slot [\(words[1])] located at \(words[2])\n".utf8))
        }
        if !host.isEmpty { settings.host = host }
        settings.port = port
        guard connect() else { return false }
        if words[0] == "ASK" { _ = isTaken(["ASKING"]) }
        return true
    }

    /// Updates the session's state after a command has run.
    private mutating func note(_ name: String, _ words: [[UInt8]], _ value: RESPValue) {
        let text = words.map { String(decoding: $0, as: UTF8.self) }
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
            topology?.follow(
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
    private static func isPlain(_ words: [String]) -> Bool {
        let sub = words.count > 1 ? words[1].lowercased() : ""
        return switch words[0].lowercased() {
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
