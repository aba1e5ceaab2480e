/// One setting, with its syntax, default and documentation.
///
/// Flags, environment variables, `--help` and docs/reference/options.md all come from these rows, so they
/// cannot disagree.
public struct Option: Sendable {
    /// How the option is given. Secrets have no flag: argument lists are public on a machine.
    public enum Kind: Sendable, Equatable { case flag, positional, environment }

    /// Where `--help-all` and docs/reference/options.md show it.
    public enum Section: String, Sendable, CaseIterable {
        case node = "The node"
        case cluster = "The cluster"
        case tls = "TLS"
        case access = "Access control"
        case log = "Logging"
        case secret = "From the environment only"
        case expert = "Experts"
        case test = "Tests only"
    }

    public enum Default: Sendable, Equatable {
        /// A default text, parsed in the same way as a user's value.
        case value(String)
        /// Depends on the machine; the field stays nil and the node resolves it. The text says how.
        case automatic(String)
        case none
    }

    public let name: String
    public let section: Section
    public let kind: Kind
    public let parser: OptionParser
    public let `default`: Default
    public let doc: String
    /// A few words for `--help`. Without them, only `--help-all` lists the option.
    let brief: String?
    /// The option's environment variables, in order of precedence.
    public let environment: [String]

    /// The option's name as a user types it: `--shards`, `LISTEN`, `JWT_SECRET`.
    public var spelling: String { kind == .flag ? "--\(name)" : name }

    /// `alias` is a second environment variable: the name that older products used.
    package init(
        _ name: String, _ section: Section, _ parser: OptionParser, default: Default,
        kind: Kind = .flag, alias: String? = nil, brief: String? = nil, doc: String
    ) {
        self.name = name
        self.section = section
        self.kind = kind
        self.parser = parser
        self.default = `default`
        self.doc = doc
        self.brief = brief
        var environment: [String] = []
        if kind == .environment {
            environment.append(name)
        } else {
            environment.append(Self.variable(forName: name))
        }
        if let alias { environment.append(alias) }
        self.environment = environment
    }

    static func variable(forName name: String) -> String {
        "NEEDLETAIL_" + name.uppercased().map { $0 == "-" ? "_" : String($0) }.joined()
    }

    /// Says why these options of features can't be added to the table, if they can't.
    package static func findMistake(in declared: [Option]) -> String? {
        let reserved = ["help", "help-all", "version", "settings"]
        var variables = Set(table.flatMap(\.environment))
        var scratch = Configuration()
        for option in declared {
            let isWord = option.name.allSatisfy {
                "abcdefghijklmnopqrstuvwxyz0123456789-".contains($0)
            }
            guard isWord, option.name.first?.isLetter == true else {
                return
                    "option \(ValueText.quoted(option.name)): use a-z, 0-9 and -, and begin with a letter"
            }
            guard variables.insert(option.environment[0]).inserted, !reserved.contains(option.name)
            else {
                return "\(option.spelling): is declared twice; choose another name"
            }
            if case .value(let text) = option.default, !option.parser.parse(text, &scratch) {
                return "\(option.spelling): its default, \(text), is not \(option.parser.expects)"
            }
        }
        return nil
    }
}

/// The syntax and allowed values of an option, and where a valid value is stored.
public struct OptionParser: Sendable {
    /// The placeholder in usage lines: `N`, `BYTES`. Empty where the flag takes no value.
    public let placeholder: String
    /// Completes the sentence "x is not …", and is the range shown in docs/reference/options.md.
    public let expects: String
    /// A secret's text is never printed, not even in an error message.
    public let isSecret: Bool
    /// Parses a value and stores it in the configuration. Returns false if it is invalid.
    let parse: @Sendable (_ text: String, _ into: inout Configuration) -> Bool

    public var takesValue: Bool { !placeholder.isEmpty }

    private init(
        placeholder: String, expects: String, isSecret: Bool = false,
        parse: @escaping @Sendable (String, inout Configuration) -> Bool
    ) {
        self.placeholder = placeholder
        self.expects = expects
        self.isSecret = isSecret
        self.parse = parse
    }

    /// The common case: read the text, check the value, store it.
    private init<Value>(
        _ placeholder: String, expects: String,
        value: @escaping @Sendable (String) -> Value?,
        set: @escaping @Sendable (inout Configuration, Value) -> Void
    ) {
        self.init(placeholder: placeholder, expects: expects) { text, configuration in
            guard let value = value(text) else { return false }
            set(&configuration, value)
            return true
        }
    }

    package static func integer(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> OptionParser {
        OptionParser(
            "N", expects: "a whole number from \(range.lowerBound) to \(range.upperBound)",
            value: { text in
                ValueText.parseWholeNumber(text).flatMap { range.contains($0) ? $0 : nil }
            }, set: set)
    }

    static func byteSize(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> OptionParser {
        let low = ValueText.formatSize(range.lowerBound)
        let high = ValueText.formatSize(range.upperBound)
        return OptionParser(
            "BYTES", expects: "a size from \(low) to \(high), as in 65536, 64KiB, 8MiB or 1GiB",
            value: { text in ValueText.parseByteSize(text).flatMap { range.contains($0) ? $0 : nil }
            }, set: set)
    }

    /// The stored value is bits a second.
    static func bitRate(_ set: @escaping @Sendable (inout Configuration, Int) -> Void)
        -> OptionParser
    {
        let range = 1_000_000...100_000_000_000
        return OptionParser(
            "RATE", expects: "a rate from 1Mbit to 100Gbit, as in 100Mbit or 2.5Gbit",
            value: { text in ValueText.parseBitRate(text).flatMap { range.contains($0) ? $0 : nil }
            }, set: set)
    }

    /// The range and the stored value are milliseconds.
    public static func duration(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> OptionParser {
        let low = ValueText.formatDuration(range.lowerBound)
        let high = ValueText.formatDuration(range.upperBound)
        return OptionParser(
            "TIME", expects: "a duration from \(low) to \(high), as in 10, 1.5s, 500ms or 2m",
            value: { text in
                ValueText.parseDurationMs(text).flatMap { range.contains($0) ? $0 : nil }
            }, set: set)
    }

    /// A time whose bare number means milliseconds.
    static func milliseconds(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> OptionParser {
        OptionParser(
            "MS",
            expects:
                "\(range.lowerBound) to \(range.upperBound) milliseconds, or a duration with a unit, as in 1s",
            value: { text in
                (Int(text) ?? ValueText.parseDurationMs(text)).flatMap {
                    range.contains($0) ? $0 : nil
                }
            }, set: set)
    }

    static func choice<Choice: RawRepresentable<String> & CaseIterable & Sendable>(
        _ set: @escaping @Sendable (inout Configuration, Choice) -> Void
    ) -> OptionParser {
        let names = Choice.allCases.map(\.rawValue)
        return OptionParser(
            names.joined(separator: "|"), expects: ValueText.formatAlternatives(names),
            value: { Choice(rawValue: $0) }, set: set)
    }

    static let testLimit = OptionParser(
        "NAME=VALUE",
        expects: "a value for " + ValueText.formatAlternatives(TestLimit.allCases.map(\.rawValue)),
        value: { TestLimit.parse($0) }, set: { $0.testLimits[$1.limit] = $1.value })

    /// A comma-separated list of choices.
    static func list<Choice: RawRepresentable<String> & CaseIterable & Sendable>(
        _ set: @escaping @Sendable (inout Configuration, [Choice]) -> Void
    ) -> OptionParser {
        let names = Choice.allCases.map(\.rawValue).joined(separator: ", ")
        return OptionParser(
            "LIST", expects: "a comma-separated list of \(names)",
            value: { text in
                let pieces = text.split(separator: ",", omittingEmptySubsequences: false)
                let choices = pieces.compactMap { Choice(rawValue: String($0)) }
                return choices.count == pieces.count ? choices : nil
            }, set: set)
    }

    package static func address(
        ports: ClosedRange<UInt16>,
        _ set: @escaping @Sendable (inout Configuration, Address) -> Void
    ) -> OptionParser {
        OptionParser(
            "HOST:PORT",
            expects:
                "HOST:PORT, [IPV6]:PORT, PORT or :PORT with a port from \(ports.lowerBound) to "
                + "\(ports.upperBound)",
            value: { text in Address(text).flatMap { ports.contains($0.port) ? $0 : nil } },
            set: set)
    }

    static func addresses(
        _ set: @escaping @Sendable (inout Configuration, [Address]) -> Void
    ) -> OptionParser {
        OptionParser(
            "HOST:PORT,…",
            expects:
                "HOST:PORT, [IPV6]:PORT, PORT or :PORT with a port from 1 to 65535, or several "
                + "different ones with commas",
            value: { (text: String) -> [Address]? in
                var all: [Address] = []
                for entry in text.split(separator: ",", omittingEmptySubsequences: false) {
                    guard let address = Address(String(entry.drop { $0 == " " })), address.port > 0,
                        !all.contains(address)
                    else { return nil }
                    all.append(address)
                }
                return all
            }, set: set)
    }

    public static func ports(
        _ set: @escaping @Sendable (inout Configuration, ClosedRange<UInt16>) -> Void
    ) -> OptionParser {
        OptionParser(
            "LO-HI", expects: "a range of ports from 1024 to 65535, as in 50000-50099",
            value: { text in
                let ends = text.split(separator: "-", omittingEmptySubsequences: false)
                    .map { ValueText.parseWholeNumber($0).flatMap(UInt16.init(exactly:)) ?? 0 }
                return ends.count == 2 && ends[0] >= 1024 && ends[0] <= ends[1]
                    ? ends[0]...ends[1] : nil
            }, set: set)
    }

    /// A comma-separated list of addresses and CIDR blocks.
    static func networks(
        _ set: @escaping @Sendable (inout Configuration, [String]) -> Void
    ) -> OptionParser {
        OptionParser(
            "CIDR",
            expects:
                "a comma-separated list of at most \(Network.listCountMax) IP addresses or CIDR "
                + "blocks, as in 10.0.0.0/8 or fd00::/8", value: Network.parseList, set: set)
    }

    static func replicas(_ set: @escaping @Sendable (inout Configuration, Replicas) -> Void)
        -> OptionParser
    {
        OptionParser(
            "N|auto|all",
            expects: "auto, all, or a whole number from \(Replicas.counts.lowerBound) to "
                + "\(Replicas.counts.upperBound)", value: Replicas.init, set: set)
    }

    static func rate(_ set: @escaping @Sendable (inout Configuration, Rate) -> Void) -> OptionParser
    {
        OptionParser(
            "N/PERIOD,BURST",
            expects: "N/PERIOD or N/PERIOD,BURST, as in 100/min,10 or 5/10s (N and BURST from 1 to "
                + "\(Rate.countMax); PERIOD in s, min, h or day, at most one day)",
            value: Rate.init, set: set)
    }

    public static func text(
        _ placeholder: String, expects: String, where isValid: @escaping @Sendable (String) -> Bool,
        _ set: @escaping @Sendable (inout Configuration, String) -> Void
    ) -> OptionParser {
        OptionParser(placeholder, expects: expects, value: { isValid($0) ? $0 : nil }, set: set)
    }

    /// A flag without a value. In the environment it is `1` or `0`.
    static func toggle(_ set: @escaping @Sendable (inout Configuration, Bool) -> Void)
        -> OptionParser
    {
        OptionParser(
            "", expects: "1 or 0",
            value: { text in text == "1" ? true : text == "0" ? false : nil }, set: set)
    }

    static func secret(
        _ lengths: ClosedRange<Int>,
        _ set: @escaping @Sendable (inout Configuration, Secret) -> Void
    ) -> OptionParser {
        let expects = "\(lengths.lowerBound) to \(lengths.upperBound) bytes long"
        return OptionParser(placeholder: "SECRET", expects: expects, isSecret: true) {
            text, configuration in
            guard lengths.contains(text.utf8.count) else { return false }
            set(&configuration, Secret(text))
            return true
        }
    }

    /// The URL is a secret, because it may contain a password. libpq does the detailed parsing.
    static func databaseURL(
        _ set: @escaping @Sendable (inout Configuration, Secret) -> Void
    ) -> OptionParser {
        secretURL(
            "postgres://USER:PASSWORD@HOST/DATABASE", schemes: ["postgres", "postgresql"], set)
    }

    static func secretURL(
        _ example: String, schemes: [String],
        _ set: @escaping @Sendable (inout Configuration, Secret) -> Void
    ) -> OptionParser {
        OptionParser(placeholder: "URL", expects: "a URL such as \(example)", isSecret: true) {
            text, configuration in
            guard schemes.contains(where: { text.hasPrefix($0 + "://") }) else { return false }
            set(&configuration, Secret(text))
            return true
        }
    }
}
