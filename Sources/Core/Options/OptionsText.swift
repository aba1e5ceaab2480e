/// Generates the text of `--help`, `--help-all` and `--version`.
public enum OptionsText {
    /// Bumped by the commit that releases it; CHANGELOG.md has the same heading.
    public static let versionNumber = "2.0.0"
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

    static func options(in section: Option.Section, with declared: [Option] = [])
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

    static func synopsis(of option: Option) -> String {
        let takesValue = option.kind == .flag && option.parser.takesValue
        return takesValue ? "\(option.spelling) \(option.parser.placeholder)" : option.spelling
    }
}
