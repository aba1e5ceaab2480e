/// Generates the text of `--help`, `--help-all`, `--version` and docs/reference/options.md.
public enum OptionsText {
    /// Bumped by the commit that releases it; CHANGELOG.md has the same heading.
    public static let versionNumber = "1.3.0"
    public static let version = "needletail \(versionNumber)\n"

    /// The sections of `--help-all`, in order. The others appear only in docs/reference/options.md.
    private static let helpSections: [Option.Section] = [
        .node, .cluster, .tls, .access, .log, .secret, .expert,
    ]

    private static let helpColumns = 100
    private static let docColumn = 36

    /// What `--help` and `--help-all` begin with.
    private static let introduction: String = {
        let commands = Subcommand.allCases.map { helpEntry(name: $0.rawValue, doc: $0.brief) }
        return """
            Needletail is an event server: HTTP, Server-Sent Events, WebSocket and Redis' protocol on one port.

            Examples
              needletail                                       Start a node on 127.0.0.1:6660.
              curl -N 127.0.0.1:6660/default/subscribe/gate    Subscribe to a key.
              needletail-cli set gate B44                      Write it. Every subscriber receives it.
              needletail token --admin                         Print the admin's token for HTTP requests.
              ADMIN_PASSWORD=… needletail :6660                Listen on all addresses.
              CLUSTER_SECRET=… needletail 6661 6660 --dir two  Start a second node that joins the first.

            Usage: needletail [LISTEN] [JOIN] [options]
                   needletail COMMAND …

            Commands
            \(commands.joined())
            """
    }()

    /// Two screens: examples, commands, and the options whose rows have a `brief`.
    public static let help: String = {
        func briefLines(_ options: [Option]) -> String {
            options.compactMap { option -> String? in
                guard var doc = option.brief else { return nil }
                if case .value(let text) = option.default { doc += " Default: \(text)." }
                return helpEntry(name: synopsis(of: option), doc: doc)
            }.joined()
        }
        return """
            \(introduction)
            Common options
            \(briefLines(Option.table.filter { $0.kind != .environment }))
            \(Option.Section.secret.rawValue)
            \(briefLines(options(in: .secret)))
            More: needletail --help-all, needletail help COMMAND, needletail --version.
            A running node serves its documentation at http://127.0.0.1:6660/docs.

            """
    }()

    public static func helpAll(with declared: [Option] = []) -> String {
        var text = """
            \(introduction)
            needletail help COMMAND lists the options of a command. The rest of this page is about the node.

            Every flag can be set in the environment: --max-value is NEEDLETAIL_MAX_VALUE. A flag overrides
            the environment. Sizes are plain bytes or 64KiB, 8MB, 1GB, all binary; durations are seconds
            or 500ms, 1.5s, 2m.

            """
        for section in helpSections {
            text += "\n\(section.rawValue)\n"
            for option in options(in: section, with: declared) { text += helpLines(for: option) }
        }
        return text
    }

    /// The whole of docs/reference/options.md.
    public static func markdown(with declared: [Option]) -> String {
        var text = """
            # Options

            `./dev docs` generates this page from the option table in Sources/Core/Options, and from the options that features declare.

            ```
            needletail [LISTEN] [JOIN] [options]
            \(Subcommand.allCases.map(\.usage).joined(separator: "\n"))
            needletail help [COMMAND] | --help-all | version
            ```

            - `--flag value` and `--flag=value` are the same. If a flag is repeated, the last one wins. `--` ends the flags.
            - A flag overrides the environment, which overrides the default. An empty variable counts as unset.
            - Sizes are bytes, or have a unit. Units are always binary: `1GiB`, `1GB` and `1g` are the same.
            - Durations are seconds, or have the unit `ms`, `s`, `m`, `h` or `d`. Decimals are allowed: `1.5s`.

            An invalid value or an unknown option stops the node with exit code 64. One line on stderr names
            the option, the value and the allowed range.
            For `backup`, `restore` and `check` see [durability.md](durability.md).

            """
        for section in Option.Section.allCases {
            text += "\n## \(section.rawValue)\n\n"
            text +=
                "| option | environment | default | allowed | meaning |\n|---|---|---|---|---|\n"
            for option in options(in: section, with: declared) {
                text +=
                    "| \(usageCell(option)) | \(environmentCell(option)) | \(defaultCell(option)) "
                text +=
                    "| \(escapedForCell(option.parser.expects)) | \(escapedForCell(option.doc)) |\n"
            }
        }
        return text
    }

    private static func options(in section: Option.Section, with declared: [Option] = [])
        -> [Option]
    {
        (Option.table + declared).filter { $0.section == section }
    }

    static func helpLines(for option: Option) -> String {
        var doc = option.doc
        switch option.default {
        case .value(let text): doc += " Default: \(text)."
        case .automatic(let text): doc += " Default: \(text)."
        case .none: break
        }
        if option.environment.count > 1 { doc += " Also \(option.environment[1])." }
        if option.section == .expert { doc += " Takes \(option.parser.expects)." }
        return helpEntry(name: synopsis(of: option), doc: doc)
    }

    /// A name on the left, and its description on the right.
    private static func helpEntry(name: String, doc: String) -> String {
        let head = "  \(name)"
        let body = wrapped(doc, indent: docColumn)
        guard head.count + 2 <= docColumn else { return head + "\n" + body }
        return head + body.dropFirst(head.count)
    }

    private static func wrapped(_ text: String, indent: Int) -> String {
        let margin = String(repeating: " ", count: indent)
        var lines = ""
        var line = margin
        for word in text.split(separator: " ") {
            if line.count > indent, line.count + 1 + word.count > helpColumns {
                lines += line + "\n"
                line = margin
            }
            line += (line.count > indent ? " " : "") + word
        }
        return lines + line + "\n"
    }

    private static func synopsis(of option: Option) -> String {
        let takesValue = option.kind == .flag && option.parser.takesValue
        return takesValue ? "\(option.spelling) \(option.parser.placeholder)" : option.spelling
    }

    private static func usageCell(_ option: Option) -> String { markdownCode(synopsis(of: option)) }

    private static func environmentCell(_ option: Option) -> String {
        option.environment.map(markdownCode).joined(separator: ", ")
    }

    private static func defaultCell(_ option: Option) -> String {
        switch option.default {
        case .value(let text): markdownCode(text)
        case .automatic(let text): escapedForCell(text)
        case .none: "none"
        }
    }

    private static func markdownCode(_ text: String) -> String { "`\(escapedForCell(text))`" }

    /// A bar would end the table's cell, inside code marks too.
    private static func escapedForCell(_ text: String) -> String {
        text.split(separator: "|", omittingEmptySubsequences: false).joined(separator: "\\|")
    }
}
