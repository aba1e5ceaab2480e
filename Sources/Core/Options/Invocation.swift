/// What a command line asks for.
///
/// A flag overrides the environment, which overrides the default. If a flag is repeated, the last
/// one wins, so appended flags can override those of a wrapper script.
public enum Invocation: Sendable {
    case serve(Configuration)
    /// `import FILE`: imports an RDB file into the data directory.
    case importDump(String, Configuration)
    /// `import --table NAME FILE`: sends notifications to a running node.
    case importNotifications(ImportRequest)
    /// `export FILE`: exports the data directory as an RDB file.
    case exportDump(String, Configuration)
    /// `check DIR`: reports the integrity of a data directory.
    case check(CheckRequest)
    /// `backup [URL|DIR] DEST`: writes a backup.
    case backup(BackupRequest)
    /// `restore SRC DIR`: makes a data directory from a backup.
    case restore(String, directory: String)
    /// `restore SRC URL`: fills a running cluster. The request names its node and its admin.
    case restoreInto(String, BackupRequest)
    /// `status [URL]`: says whether a running node is well.
    case status(NodeURL)
    /// `cert`: makes a certificate for this machine.
    case cert(CertRequest)
    /// `token --sub NAME`: prints a token.
    case token(TokenRequest)
    /// `migrate`: makes or updates the tables in the databases of these URLs.
    case migrate(accounts: Secret?, outbox: Secret?)
    /// The commands help and version, also with dashes: print this on stdout and exit 0.
    case print(String)

    /// `arguments` is argv without the program's name. An environment variable that is set to
    /// nothing counts as not set: that is how compose files and unit files switch one off.
    /// `declared` are the options of features.
    public static func parse(
        _ arguments: [String], declared: [Option] = [], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        let beforeDashes = arguments.prefix { $0 != "--" }
        if beforeDashes.contains("--help-all") {
            return .print(OptionsText.helpAll(with: declared))
        }
        if let text = try requestedHelpText(in: Array(beforeDashes)) { return .print(text) }
        if arguments.first == "check" {
            return try CheckCommand.parse(Array(arguments.dropFirst()))
        }
        if arguments.first == "cert" { return try CertCommand.parse(Array(arguments.dropFirst())) }
        if arguments.first == "token" {
            return try TokenCommand.parse(
                Array(arguments.dropFirst()), environment: environment)
        }
        if arguments.first == "backup" {
            return try BackupCommand.parse(Array(arguments.dropFirst()), environment: environment)
        }
        if arguments.first == "restore" {
            return try BackupCommand.parseRestore(
                Array(arguments.dropFirst()), environment: environment)
        }
        if ImportCommand.isForNotifications(arguments) {
            return try ImportCommand.parse(Array(arguments.dropFirst()), environment: environment)
        }
        if arguments.first == "status" {
            return try StatusCommand.parse(Array(arguments.dropFirst()), environment: environment)
        }
        if arguments == ["version"] { return .print(OptionsText.version) }
        if beforeDashes.contains("--version") { return .print(OptionsText.version) }

        var configuration = Configuration()
        let options = Option.table + declared
        let matched = try MatchedArguments(arguments, options: options)
        let given = matched.given
        for option in options {
            let values = given.filter { $0.option.name == option.name }.map(\.value)
            // The last flag of a name wins, but those of tests add up.
            for value in option.section == .test ? values[...] : values.suffix(1) {
                try apply(option, value: value, source: option.spelling, to: &configuration)
            }
            guard values.isEmpty else { continue }
            for name in option.environment {
                guard let value = environment(name), !value.isEmpty else { continue }
                try apply(option, value: value, source: name, to: &configuration)
                break
            }
        }
        configuration.isEngineOnCommandLine = given.contains { $0.option.name == "engine" }
        if let conflict = configuration.findConflict() {
            throw OptionsError(conflict)
        }
        guard let subcommand = matched.subcommand else { return .serve(configuration) }
        if subcommand == .migrate {
            let accounts = configuration.databaseURL
            let outbox = configuration.outboxURL
            guard matched.file == nil, accounts != nil || outbox != nil else {
                throw OptionsError(
                    "migrate: reads the database URL from the environment, as in "
                        + "DATABASE_URL=postgres://HOST/DATABASE needletail migrate, or "
                        + "OUTBOX_URL")
            }
            return .migrate(accounts: accounts, outbox: outbox)
        }
        guard let file = matched.file else {
            throw OptionsError(
                "\(subcommand.rawValue): needs a FILE, as in "
                    + "needletail \(subcommand.rawValue) dump.rdb --dir ./data")
        }
        return subcommand == .importDump
            ? .importDump(file, configuration) : .exportDump(file, configuration)
    }

    /// The help that the arguments ask for, if any. It wins over mistakes elsewhere on the line.
    private static func requestedHelpText(in arguments: [String]) throws(OptionsError) -> String? {
        guard arguments.first == "help" || arguments.contains("--help") || arguments.contains("-h")
        else {
            return nil
        }
        if let command = arguments.compactMap(Subcommand.init).first { return command.help }
        guard arguments.first == "help", arguments.count > 1,
            !["help", "version"].contains(arguments[1]),
            !arguments[1].hasPrefix("-")
        else { return OptionsText.help }
        let names = Subcommand.allCases.map(\.rawValue)
        let remedy =
            Spelling.nearest(to: arguments[1], in: names).map { "did you mean \($0)?" }
            ?? "try \(ValueText.formatAlternatives(names)), or needletail --help-all"
        throw OptionsError("help: \(ValueText.quoted(arguments[1])): no such command; \(remedy)")
    }

    private static func apply(
        _ option: Option, value: String, source: String, to configuration: inout Configuration
    ) throws(OptionsError) {
        configuration.sources[option.name] = source
        guard !option.parser.parse(value, &configuration) else { return }
        let remedy =
            switch option.default {
            case .value(let text): "leave it out for the default, \(text)"
            case .automatic(let text): "leave it out for the default: \(text)"
            case .none: "see needletail --help-all"
            }
        if option.parser.isSecret {
            throw OptionsError("\(source): must be \(option.parser.expects); \(remedy)")
        }
        let quoted = ValueText.quoted(value)
        throw OptionsError("\(source): \(quoted) is not \(option.parser.expects); \(remedy)")
    }
}

/// Why the node does not start: one line for stderr, without a line break.
public struct OptionsError: Error, Sendable, Equatable, CustomStringConvertible {
    public let message: String
    /// EX_USAGE of sysexits.h: the command was used wrongly, and repeating it will not help.
    public static let exitCode: Int32 = 64

    init(_ message: String) { self.message = "needletail: \(message)" }

    public var description: String { message }
}

/// Flags and positional arguments, each matched to its option but not yet parsed.
private struct MatchedArguments {
    var given: [(option: Option, value: String)] = []
    private let flags: [Option]
    private var remainingPositionals = Option.table.filter { $0.kind == .positional }[...]

    /// The commands that take the node's options. The others read their own.
    private static let subcommands: [Subcommand] = [.importDump, .exportDump, .migrate]

    private(set) var subcommand: Subcommand?
    private(set) var file: String?

    init(_ arguments: [String], options: [Option]) throws(OptionsError) {
        flags = options.filter { $0.kind == .flag }
        var scanner = ArgumentScanner(arguments, dashesEndFlags: true)
        while let argument = scanner.next() {
            if argument.isFlag {
                try matchFlag(argument, scanner: &scanner)
            } else {
                try matchPositional(argument.text)
            }
        }
    }

    private mutating func matchFlag(
        _ argument: ArgumentScanner.Argument, scanner: inout ArgumentScanner
    ) throws(OptionsError) {
        let flag = argument.name
        if flag == "-", subcommand == .importDump { throw ImportCommand.tableIsMissing }
        guard let option = flags.first(where: { $0.spelling == flag })
        else { throw unknownFlagError(flag) }
        guard option.parser.takesValue else {
            if argument.attachedValue != nil { throw OptionsError("\(flag): takes no value") }
            given.append((option, "1"))
            return
        }
        guard let value = scanner.valueUnlessFlag(of: argument) else {
            throw OptionsError("\(flag): needs a value: \(option.parser.expects)")
        }
        given.append((option, value))
    }

    private mutating func matchPositional(_ text: String) throws(OptionsError) {
        if given.allSatisfy({ $0.option.kind != .positional }), subcommand == nil {
            if let known = Subcommand(rawValue: text), MatchedArguments.subcommands.contains(known)
            {
                subcommand = known
                return
            }
        }
        if let subcommand {
            if subcommand == .importDump, try NodeURL(argument: text, of: "import") != nil {
                throw ImportCommand.tableIsMissing
            }
            guard file == nil || subcommand == .migrate else {
                throw OptionsError(
                    "\(ValueText.quoted(text)): unexpected argument; \(subcommand.rawValue) takes "
                        + "one FILE")
            }
            file = text
            return
        }
        let commands = Subcommand.allCases.map(\.rawValue) + ["help", "version"]
        if Address(text) == nil, let near = Spelling.nearest(to: text, in: commands) {
            throw OptionsError(
                "\(ValueText.quoted(text)): neither an address nor a command; did you mean \(near)?"
            )
        }
        guard let option = remainingPositionals.popFirst() else {
            throw OptionsError(
                "\(ValueText.quoted(text)): unexpected argument; needletail takes [LISTEN] [JOIN] "
                    + "and flags that begin with --")
        }
        given.append((option, text))
    }

    private func unknownFlagError(_ flag: String) -> OptionsError {
        let quoted = ValueText.quoted(flag)
        if let position = Option.table.first(where: {
            $0.kind == .positional && "--\($0.name.lowercased())" == flag
        }) {
            return OptionsError(
                "\(quoted): give \(position.name) without a flag: needletail "
                    + Option.table.filter { $0.kind == .positional }.map { "[\($0.name)]" }
                    .joined(separator: " "))
        }
        if let secret = Option.table.first(where: {
            $0.kind == .environment
                && flag == "--" + $0.name.lowercased().split(separator: "_").joined(separator: "-")
        }) {
            return OptionsError(
                "\(quoted): a secret is set in the environment only, as \(secret.name)")
        }
        let known = flags.map(\.spelling) + ["--help", "--help-all", "--version"]
        return OptionsError("\(quoted): \(UnknownOption.reason(forFlag: flag, known: known))")
    }
}

/// Suggests the known word that is closest to a mistyped one.
enum Spelling {
    /// Longer words get no suggestion, because the cost is quadratic in the length.
    private static let lengthMax = 40
    /// More edits make another word, even of a long one.
    private static let editsMax = 3

    /// The known word with the smallest edit distance, if at most a third of its letters differ.
    static func nearest(to word: String, in known: [String]) -> String? {
        guard word.utf8.count <= lengthMax else { return nil }
        var best: (word: String, edits: Int)?
        for candidate in known {
            let edits = editDistance(from: Array(word.utf8), to: Array(candidate.utf8))
            let letters = candidate.drop { $0 == "-" }.count
            if edits <= min(letters / 3, editsMax), edits < best?.edits ?? Int.max {
                best = (candidate, edits)
            }
        }
        return best?.word
    }

    /// Insertions, deletions, replacements and swaps of neighbours (optimal string alignment).
    private static func editDistance(from a: [UInt8], to b: [UInt8]) -> Int {
        var rows = [Array(0...b.count)]
        for i in a.indices {
            var row = [i + 1]
            for j in b.indices {
                var minimum = min(rows[i][j + 1], row[j]) + 1
                minimum = min(minimum, rows[i][j] + (a[i] == b[j] ? 0 : 1))
                if i > 0, j > 0, a[i] == b[j - 1], a[i - 1] == b[j] {
                    minimum = min(minimum, rows[i - 1][j - 1] + 1)
                }
                row.append(minimum)
            }
            rows.append(row)
        }
        return rows[a.count][b.count]
    }
}
