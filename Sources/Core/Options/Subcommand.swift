/// What `needletail` does besides serving, each with its help.
enum Subcommand: String, CaseIterable {
    case status, token, cert, check
    case backup, restore
    case importDump = "import"
    case exportDump = "export"
    case migrate

    var usage: String {
        switch self {
        case .status: StatusCommand.usage
        case .token: TokenCommand.usage
        case .cert: CertCommand.usage
        case .check: CheckCommand.usage
        case .backup: BackupCommand.usage
        case .restore: BackupCommand.restoreUsage
        case .importDump: ImportCommand.usage + "\n" + ImportCommand.dumpUsage
        case .exportDump: "needletail export FILE [options]"
        case .migrate: "needletail migrate"
        }
    }

    /// Its line in `--help`.
    var brief: String {
        switch self {
        case .status: "Show the health and problems of a running node."
        case .token: "Print a token for the admin, a user or a device."
        case .cert: "Create a TLS certificate for this machine."
        case .check: "Check a data directory, or repair a copy of it."
        case .backup: "Back up a running node or cluster into one file."
        case .restore: "Restore a backup into a new directory, or a running cluster."
        case .importDump: "Import old notifications, or a Redis RDB file."
        case .exportDump: "Write a data directory as an RDB file."
        case .migrate: "Create or update the tables in PostgreSQL: accounts, outbox."
        }
    }

    /// What `help COMMAND` and `COMMAND --help` print.
    var help: String {
        switch self {
        case .status: StatusCommand.help
        case .token: TokenCommand.help
        case .cert: CertCommand.help
        case .check: CheckCommand.help
        case .backup: BackupCommand.help
        case .restore: BackupCommand.restoreHelp
        case .importDump: ImportCommand.help + Self.helpLines(of: ["dir", "max-memory"])
        case .exportDump:
            helpText(example: "needletail export out.rdb --dir data", options: "dir", "dump-for")
        case .migrate:
            helpText(
                example: "DATABASE_URL=postgres://HOST/DATABASE needletail migrate",
                options: "DATABASE_URL", "OUTBOX_URL")
        }
    }

    /// The help of a command whose options are rows of the option table.
    private func helpText(example: String, options names: String...) -> String {
        let note = self == .migrate ? "" : " Stop any node that uses the directory first."
        return "Usage: \(usage)\n\n\(brief)\(note)\n\n  \(example)\n\n" + Self.helpLines(of: names)
    }

    private static func helpLines(of names: [String]) -> String {
        Option.table.filter { names.contains($0.name) }.map(OptionsText.helpLines).joined()
    }
}
