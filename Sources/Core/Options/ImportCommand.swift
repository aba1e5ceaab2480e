/// `needletail import --table NAME FILE [URL]`.
public struct ImportRequest: Sendable, Equatable {
    public var table: String
    /// `-` is stdin.
    public var file: String
    public var node: NodeURL
    /// A backend's token, so that the inboxes get the same owner as if the backend had created them.
    public var token: TokenRequest
    /// Logs in as the admin, if there is no key to sign `token` with.
    public var password: Secret?
}

/// Parses the arguments of `import` for notifications. Without `--table`, `import` reads an RDB file.
public enum ImportCommand {
    static let usage = "needletail import --table NAME FILE [URL] [--dir PATH]"
    static let dumpUsage = "needletail import FILE [options]"

    static let help = """
        Usage: \(usage)
               \(dumpUsage)

        With --table, it sends old notifications to the inboxes of a running node. FILE, or stdin if FILE
        is -, has one on each line, in any order. time may also be Unix milliseconds. id and state are
        optional.

          {"key":"42","value":{"title":"Hi"},"time":"2026-11-02T09:30:00Z","id":"n1","state":"read"}

          needletail import --table inbox notifications.jsonl
          zcat notifications.jsonl.gz | needletail import --table inbox - https://db.example.com:6660

        The table needs a keep of at most 1000. No hook sends these entries, and you can repeat an import.
        Import before you send new notifications: an inbox takes no entry that is older than its newest.
        Without URL, it finds the node as `needletail backup` does. It signs a backend's token with
        JWT_SECRET or with the key in --dir. Without a key, it logs in with ADMIN_PASSWORD.
        Exit codes: 0 imported, 3 imported except for the lines that it names, 1 any other failure,
        64 usage error.

        Without --table, it loads a Redis RDB file into a new data directory. Stop any node that uses the
        directory first.

          needletail import dump.rdb --dir data


        """

    static let tableIsMissing = usageError(
        "an RDB file is read from the disk into --dir, and notifications need --table")

    /// `arguments` begin with the command.
    public static func isForNotifications(_ arguments: [String]) -> Bool {
        arguments.first == "import"
            && arguments.contains { $0 == "--table" || $0.hasPrefix("--table=") }
    }

    static func parse(
        _ arguments: [String], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        var values: [String: String] = [:]
        var files: [String] = []
        var urls: [NodeURL] = []
        var scanner = ArgumentScanner(arguments)
        while let argument = scanner.next() {
            if ["--table", "--dir"].contains(argument.name) {
                guard let value = scanner.valueUnlessFlag(of: argument), !value.isEmpty else {
                    throw usageError("\(argument.name) needs a value")
                }
                values[argument.name] = value
            } else if argument.isFlag, argument.text != "-" {
                throw usageError("\(ValueText.quoted(argument.name)): no such flag with --table")
            } else if let url = try NodeURL(argument: argument.text, of: "import") {
                urls.append(url)
            } else {
                files.append(argument.text)
            }
        }
        guard let table = values["--table"], files.count == 1, urls.count <= 1 else {
            throw usageError("needs a table and one FILE, or - for stdin")
        }
        let directory = values["--dir"].map { ["--dir", $0] } ?? []
        let token = try TokenCommand.parseRequest(
            ["--backend", "--read", "\(table)/*", "--write", "\(table)/*"] + directory,
            environment: environment)
        let node = if let url = urls.first { url } else { try NodeURL(environment: environment) }
        let password = environment("ADMIN_PASSWORD").flatMap { $0.isEmpty ? nil : Secret($0) }
        return .importNotifications(
            ImportRequest(
                table: table, file: files[0], node: node, token: token, password: password))
    }

    private static func usageError(_ problem: String) -> OptionsError {
        OptionsError("import: \(problem); usage: \(usage)")
    }
}
