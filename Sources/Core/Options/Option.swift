/// One setting, with its syntax, default and documentation.
///
/// Flags, environment variables, `--help` and docs/reference/options.md all come from these rows, so they
/// cannot disagree.
public struct Option: Sendable {
    /// How the option is given. Secrets have no flag: argument lists are public on a machine.
    public enum Way: Sendable, Equatable { case flag, position, environment }

    /// Where `--help-all` and docs/reference/options.md show it.
    public enum Section: String, Sendable, CaseIterable {
        case node = "The node"
        case cluster = "The cluster"
        case tls = "TLS"
        case access = "Access control"
        case http = "HTTP limits"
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
    public let way: Way
    public let meaning: Meaning
    public let `default`: Default
    public let doc: String
    /// A few words for `--help`. Without them, only `--help-all` lists the option.
    let brief: String?
    /// The option's environment variables, in order of precedence.
    public let environment: [String]

    /// The option's name as a user types it: `--shards`, `LISTEN`, `JWT_SECRET`.
    public var spelling: String { way == .flag ? "--\(name)" : name }

    /// `alias` is a second environment variable: the name that older products used.
    init(
        _ name: String, _ section: Section, _ meaning: Meaning, default: Default, way: Way = .flag,
        alias: String? = nil, brief: String? = nil, doc: String
    ) {
        self.name = name
        self.section = section
        self.way = way
        self.meaning = meaning
        self.default = `default`
        self.doc = doc
        self.brief = brief
        var environment: [String] = []
        if way == .environment {
            environment.append(name)
        } else {
            let upper = name.uppercased().map { $0 == "-" ? "_" : String($0) }.joined()
            environment.append("NEEDLETAIL_\(upper)")
        }
        if let alias { environment.append(alias) }
        self.environment = environment
    }
}

/// The syntax and allowed values of an option, and where a valid value is stored.
public struct Meaning: Sendable {
    /// The placeholder in usage lines: `N`, `BYTES`. Empty where the flag takes no value.
    public let form: String
    /// Completes the sentence "x is not …", and is the range shown in docs/reference/options.md.
    public let expects: String
    /// A secret's text is never printed, not even in an error message.
    public let isSecret: Bool
    /// Parses a value and stores it in the configuration. Returns false if it is invalid.
    let read: @Sendable (_ text: String, _ into: inout Configuration) -> Bool

    public var takesValue: Bool { !form.isEmpty }

    private init(
        form: String, expects: String, isSecret: Bool = false,
        read: @escaping @Sendable (String, inout Configuration) -> Bool
    ) {
        self.form = form
        self.expects = expects
        self.isSecret = isSecret
        self.read = read
    }

    /// The common case: read the text, check the value, store it.
    private init<Value>(
        _ form: String, _ expects: String,
        _ value: @escaping @Sendable (String) -> Value?,
        _ set: @escaping @Sendable (inout Configuration, Value) -> Void
    ) {
        self.init(form: form, expects: expects) { text, configuration in
            guard let value = value(text) else { return false }
            set(&configuration, value)
            return true
        }
    }

    static func whole(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> Meaning {
        Meaning(
            "N", "a whole number from \(range.lowerBound) to \(range.upperBound)",
            { text in ValueText.whole(text).flatMap { range.contains($0) ? $0 : nil } }, set)
    }

    static func size(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> Meaning {
        let low = ValueText.size(range.lowerBound)
        let high = ValueText.size(range.upperBound)
        return Meaning(
            "BYTES", "a size from \(low) to \(high), as in 65536, 64KiB, 8MiB or 1GiB",
            { text in ValueText.bytes(text).flatMap { range.contains($0) ? $0 : nil } }, set)
    }

    /// The stored value is bits a second.
    static func bitRate(_ set: @escaping @Sendable (inout Configuration, Int) -> Void) -> Meaning {
        let range = 1_000_000...100_000_000_000
        return Meaning(
            "RATE", "a rate from 1Mbit to 100Gbit, as in 100Mbit or 2.5Gbit",
            { text in ValueText.bits(text).flatMap { range.contains($0) ? $0 : nil } }, set)
    }

    /// The range and the stored value are milliseconds.
    static func duration(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> Meaning {
        let low = ValueText.duration(range.lowerBound)
        let high = ValueText.duration(range.upperBound)
        return Meaning(
            "TIME", "a duration from \(low) to \(high), as in 10, 1.5s, 500ms or 2m",
            { text in ValueText.milliseconds(text).flatMap { range.contains($0) ? $0 : nil } }, set)
    }

    /// A time whose bare number means milliseconds.
    static func milliseconds(
        _ range: ClosedRange<Int>, _ set: @escaping @Sendable (inout Configuration, Int) -> Void
    ) -> Meaning {
        Meaning(
            "MS",
            "\(range.lowerBound) to \(range.upperBound) milliseconds, or a duration with a unit, as in 1s",
            { text in
                (Int(text) ?? ValueText.milliseconds(text)).flatMap {
                    range.contains($0) ? $0 : nil
                }
            }, set)
    }

    static func choice<Choice: RawRepresentable<String> & CaseIterable & Sendable>(
        _ set: @escaping @Sendable (inout Configuration, Choice) -> Void
    ) -> Meaning {
        let words = Choice.allCases.map(\.rawValue)
        return Meaning(
            words.joined(separator: "|"), ValueText.oneOf(words), { Choice(rawValue: $0) }, set)
    }

    /// A comma-separated list of choices.
    static func list<Choice: RawRepresentable<String> & CaseIterable & Sendable>(
        _ set: @escaping @Sendable (inout Configuration, [Choice]) -> Void
    ) -> Meaning {
        let words = Choice.allCases.map(\.rawValue).joined(separator: ", ")
        return Meaning(
            "LIST", "a comma-separated list of \(words)",
            { text in
                let pieces = text.split(separator: ",", omittingEmptySubsequences: false)
                let choices = pieces.compactMap { Choice(rawValue: String($0)) }
                return choices.count == pieces.count ? choices : nil
            }, set)
    }

    static func address(
        ports: ClosedRange<UInt16>,
        _ set: @escaping @Sendable (inout Configuration, Address) -> Void
    ) -> Meaning {
        Meaning(
            "HOST:PORT",
            "HOST:PORT, [IPV6]:PORT, PORT or :PORT with a port from \(ports.lowerBound) to "
                + "\(ports.upperBound)",
            { text in Address(text).flatMap { ports.contains($0.port) ? $0 : nil } }, set)
    }

    static func addresses(
        _ set: @escaping @Sendable (inout Configuration, [Address]) -> Void
    ) -> Meaning {
        Meaning(
            "HOST:PORT,…",
            "HOST:PORT, [IPV6]:PORT, PORT or :PORT with a port from 1 to 65535, or several "
                + "different ones with commas",
            { (text: String) -> [Address]? in
                var all: [Address] = []
                for word in text.split(separator: ",", omittingEmptySubsequences: false) {
                    guard let address = Address(String(word.drop { $0 == " " })), address.port > 0,
                        !all.contains(address)
                    else { return nil }
                    all.append(address)
                }
                return all
            }, set)
    }

    static func ports(
        _ set: @escaping @Sendable (inout Configuration, ClosedRange<UInt16>) -> Void
    ) -> Meaning {
        Meaning(
            "LO-HI", "a range of ports from 1024 to 65535, as in 50000-50099",
            { text in
                let ends = text.split(separator: "-", omittingEmptySubsequences: false)
                    .map { ValueText.whole($0).flatMap(UInt16.init(exactly:)) ?? 0 }
                return ends.count == 2 && ends[0] >= 1024 && ends[0] <= ends[1]
                    ? ends[0]...ends[1] : nil
            }, set)
    }

    /// A comma-separated list of addresses and CIDR blocks.
    static func networks(
        _ set: @escaping @Sendable (inout Configuration, [String]) -> Void
    ) -> Meaning {
        Meaning(
            "CIDR",
            "a comma-separated list of at most \(Network.listCountMax) IP addresses or CIDR "
                + "blocks, as in 10.0.0.0/8 or fd00::/8",
            Network.list, set)
    }

    static func replicas(_ set: @escaping @Sendable (inout Configuration, Replicas) -> Void)
        -> Meaning
    {
        Meaning(
            "N|auto|all",
            "auto, all, or a whole number from \(Replicas.counts.lowerBound) to "
                + "\(Replicas.counts.upperBound)", Replicas.init, set)
    }

    static func rate(_ set: @escaping @Sendable (inout Configuration, Rate) -> Void) -> Meaning {
        Meaning(
            "N/PERIOD,BURST",
            "N/PERIOD or N/PERIOD,BURST, as in 100/min,10 or 5/10s (N and BURST from 1 to "
                + "\(Rate.countMax); PERIOD in s, min, h or day, at most one day)",
            Rate.init, set)
    }

    static func text(
        _ form: String, _ expects: String, where isGood: @escaping @Sendable (String) -> Bool,
        _ set: @escaping @Sendable (inout Configuration, String) -> Void
    ) -> Meaning {
        Meaning(form, expects, { isGood($0) ? $0 : nil }, set)
    }

    /// A flag without a value. In the environment it is `1` or `0`.
    static func toggle(_ set: @escaping @Sendable (inout Configuration, Bool) -> Void) -> Meaning {
        Meaning(
            "", "1 or 0", { text in text == "1" ? true : text == "0" ? false : nil }, set)
    }

    static func secret(
        _ lengths: ClosedRange<Int>,
        _ set: @escaping @Sendable (inout Configuration, Secret) -> Void
    ) -> Meaning {
        let expects = "\(lengths.lowerBound) to \(lengths.upperBound) bytes long"
        return Meaning(form: "SECRET", expects: expects, isSecret: true) { text, configuration in
            guard lengths.contains(text.utf8.count) else { return false }
            set(&configuration, Secret(text))
            return true
        }
    }

    /// The URL is a secret, because it may contain a password. libpq does the detailed parsing.
    static func databaseURL(
        _ set: @escaping @Sendable (inout Configuration, Secret) -> Void
    ) -> Meaning {
        secretURL(
            "postgres://USER:PASSWORD@HOST/DATABASE", schemes: ["postgres", "postgresql"], set)
    }

    static func secretURL(
        _ example: String, schemes: [String],
        _ set: @escaping @Sendable (inout Configuration, Secret) -> Void
    ) -> Meaning {
        Meaning(form: "URL", expects: "a URL such as \(example)", isSecret: true) {
            text, configuration in
            guard schemes.contains(where: { text.hasPrefix($0 + "://") }) else { return false }
            set(&configuration, Secret(text))
            return true
        }
    }
}
