/// `needletail backup [URL|DIR] DEST`.
public struct BackupRequest: Sendable, Equatable {
    public enum Source: Sendable, Equatable {
        case node(NodeURL)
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
    static let usage = "needletail backup [URL|DIR] DEST [--dir PATH]"
    static let restoreUsage = "needletail restore SRC DIR|URL"

    static let help = """
        Usage: \(usage)

        Writes all tables, accounts and rules to the file DEST, or to stdout if DEST is -.
        URL is a running node, on this machine or with https://. DIR is a stopped node's directory.
        Without either, it finds the node as `needletail status` does, such as the systemd service.
        Exit codes: 0 complete and verified, 3 complete except for the contents of some files,
        1 any other failure, 64 usage error.

          needletail backup monday.backup
          needletail backup https://db.example.com:6660 monday.backup

        It logs in with ADMIN_PASSWORD. Without that, or with --dir, it signs a token with JWT_SECRET or
        with the key in the node's directory. SSL_CERT_FILE names your own certificate authority.

          --dir PATH                        The node's directory. Default: ./data.

        """

    static let restoreHelp = """
        Usage: \(restoreUsage)

        Verifies the backup SRC, or stdin if SRC is -, and restores it into DIR, which must be new
        or empty. The node that starts there is a single node with a new id, which others can join.
        URL is a node of a running cluster without records and accounts. The backup is unpacked in
        TMPDIR or /var/tmp, and sent to the cluster. It logs in as `needletail backup` does.
        Exit codes: 0 restored, 3 restored although the backup lacks something, which is named,
        1 any other failure, 64 usage error.

          needletail restore monday.backup restored
          needletail restore monday.backup http://127.0.0.1:6660

        """

    static func parse(
        _ arguments: [String], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        let (positionals, flags) = splitArguments(arguments)
        try requirePositionals(positionals, count: 1...2, command: "backup", usage: usage)
        let source: BackupRequest.Source
        if positionals.count == 2 {
            source =
                try parseNodeURL(positionals[0], command: "backup") ?? .directory(positionals[0])
        } else if try parseNodeURL(positionals[0], command: "backup") == nil {
            source = .node(try NodeURL(environment: environment))
        } else {
            throw OptionsError("backup: DEST is missing; usage: \(usage)")
        }
        var request = try makeRequest(
            for: source, flags: flags, command: "backup", usage: usage, environment: environment)
        request.destination = positionals[positionals.count - 1]
        return .backup(request)
    }

    static func parseRestore(
        _ arguments: [String], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        let isForNode = arguments.contains { $0.hasPrefix("http://") || $0.hasPrefix("https://") }
        let (positionals, flags) = isForNode ? splitArguments(arguments) : (arguments, [])
        try requirePositionals(positionals, count: 2...2, command: "restore", usage: restoreUsage)
        let source = positionals[0]
        let target = positionals[1]
        guard let node = try parseNodeURL(target, command: "restore") else {
            return .restore(source, directory: target)
        }
        return .restoreInto(
            source,
            try makeRequest(
                for: node, flags: flags, command: "restore", usage: restoreUsage,
                environment: environment))
    }

    private static func splitArguments(_ arguments: [String]) -> (
        positionals: [String], flags: [String]
    ) {
        var (positionals, flags): ([String], [String]) = ([], [])
        var scanner = ArgumentScanner(arguments)
        while let argument = scanner.next() {
            if argument.name == "--dir" {
                flags = ["--dir", scanner.value(of: argument) ?? ""]
            } else {
                positionals.append(argument.text)
            }
        }
        return (positionals, flags)
    }

    private static func makeRequest(
        for source: BackupRequest.Source, flags: [String], command: String, usage: String,
        environment: (String) -> String?
    ) throws(OptionsError) -> BackupRequest {
        guard flags.last != "" else {
            throw OptionsError("\(command): --dir needs a value; usage: \(usage)")
        }
        let token = try TokenCommand.parseRequest(
            ["--admin", "--for", "5m"] + flags, environment: environment)
        let password = environment("ADMIN_PASSWORD").flatMap { $0.isEmpty ? nil : Secret($0) }
        return BackupRequest(
            source: source, destination: "-",
            password: flags.isEmpty ? password : nil, token: token)
    }

    private static func requirePositionals(
        _ arguments: [String], count: ClosedRange<Int>, command: String, usage: String
    ) throws(OptionsError) {
        if let flag = arguments.first(where: { $0.hasPrefix("-") && $0 != "-" }) {
            let name = ValueText.quoted(String(flag.prefix { $0 != "=" }))
            throw OptionsError("\(command): \(name): no such flag; usage: \(usage)")
        }
        guard count.contains(arguments.count), !arguments.contains("") else {
            throw OptionsError("\(command): needs a source and a destination; usage: \(usage)")
        }
    }

    /// nil: the text is not a URL.
    private static func parseNodeURL(_ text: String, command: String) throws(OptionsError)
        -> BackupRequest.Source?
    {
        try NodeURL(argument: text, of: command).map { .node($0) }
    }
}
