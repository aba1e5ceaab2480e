/// `needletail backup URL|DIR DEST`.
public struct BackupRequest: Sendable, Equatable {
    public enum Source: Sendable, Equatable {
        case node(Address, isSecure: Bool)
        case directory(String)
    }

    public var source: Source
    /// `-` is stdout.
    public var destination: String
    /// Logs in as the admin. Without it, `token` is signed.
    public var password: Secret?
    public var token: TokenRequest
}

/// Parses the arguments of `backup` and `restore`.
enum BackupCommand {
    static let usage = "needletail backup URL|DIR DEST [--dir PATH]"
    static let restoreUsage = "needletail restore SRC DIR|URL"

    static let help = """
        Usage: \(usage)

        Writes all tables, accounts and rules to the file DEST, or to stdout if DEST is -.
        URL is a running node, on loopback or with https://. DIR is the directory of a stopped node.
        Exits 0 when the backup is complete and checked, 1 when it is not, 64 when asked wrongly.

          needletail backup http://127.0.0.1:6660 monday.backup

        It logs in with ADMIN_PASSWORD. Without that, or with --dir, it signs a token with JWT_SECRET or
        with the key in the node's directory. SSL_CERT_FILE names your own certificate authority.

          --dir PATH                        The node's directory. Default: ./data.

        """

    static let restoreHelp = """
        Usage: \(restoreUsage)

        Checks the backup SRC, or stdin if SRC is -, and makes a node's directory of it. DIR must be new
        or empty. The node that starts there is a single node with a new id, which others can join.
        URL is a node of a running cluster without records and accounts. The backup is unpacked in
        TMPDIR or /var/tmp, and sent to the cluster. It logs in as `needletail backup` does.
        Exits 0 when all is restored, 3 when the backup lacks the bytes of some files, 1 on any other
        failure, 64 when asked wrongly.

          needletail restore monday.backup restored
          needletail restore monday.backup http://127.0.0.1:6660

        """

    static func read(
        _ words: [String], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        let (places, flags) = split(words)
        let (source, destination) = try pair(places, "backup", usage)
        var request = try request(for: source, flags, "backup", usage, environment)
        request.destination = destination
        return .backup(request)
    }

    static func readRestore(
        _ words: [String], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        let isForNode = words.contains { $0.hasPrefix("http://") || $0.hasPrefix("https://") }
        let (places, flags) = isForNode ? split(words) : (words, [])
        let (source, target) = try pair(places, "restore", restoreUsage)
        guard try node(target, "restore") != nil else { return .restore(source, directory: target) }
        return .restoreInto(
            source, try request(for: target, flags, "restore", restoreUsage, environment))
    }

    private static func split(_ words: [String]) -> (places: [String], flags: [String]) {
        var (places, flags): ([String], [String]) = ([], [])
        var rest = words[...]
        while let word = rest.popFirst() {
            if word == "--dir" {
                flags = [word, rest.popFirst() ?? ""]
            } else if word.hasPrefix("--dir=") {
                flags = [word]
            } else {
                places.append(word)
            }
        }
        return (places, flags)
    }

    private static func request(
        for place: String, _ flags: [String], _ command: String, _ usage: String,
        _ environment: (String) -> String?
    ) throws(OptionsError) -> BackupRequest {
        guard flags.last != "", flags != ["--dir="] else {
            throw OptionsError("\(command): --dir needs a value; use it so: \(usage)")
        }
        let token = try TokenCommand.request(
            ["--admin", "--for", "5m"] + flags, environment: environment)
        let password = environment("ADMIN_PASSWORD").flatMap { $0.isEmpty ? nil : Secret($0) }
        return BackupRequest(
            source: try node(place, command) ?? .directory(place), destination: "-",
            password: flags.isEmpty ? password : nil, token: token)
    }

    private static func pair(
        _ words: [String], _ command: String, _ usage: String
    ) throws(OptionsError) -> (String, String) {
        if let flag = words.first(where: { $0.hasPrefix("-") && $0 != "-" }) {
            let name = ValueText.quoted(String(flag.prefix { $0 != "=" }))
            throw OptionsError("\(command): \(name): no such flag; use it so: \(usage)")
        }
        guard words.count == 2, !words.contains("") else {
            throw OptionsError("\(command): from where, and to where? use it so: \(usage)")
        }
        return (words[0], words[1])
    }

    /// nil: the word is no URL.
    private static func node(_ word: String, _ command: String) throws(OptionsError)
        -> BackupRequest.Source?
    {
        let isSecure = word.hasPrefix("https://")
        guard isSecure || word.hasPrefix("http://") else { return nil }
        // The URL is not repeated in the error, because it may hold a password.
        guard let address = Address(url: word) else {
            throw OptionsError(
                "\(command): the URL takes a host and a port only, as in http://127.0.0.1:6660; "
                    + "set a password in ADMIN_PASSWORD")
        }
        return .node(address, isSecure: isSecure)
    }
}
