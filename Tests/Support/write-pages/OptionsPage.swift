@testable import Options

/// docs/reference/options.md, made from the option table.
enum OptionsPage {
    static func markdown(with declared: [Option]) -> String {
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
            - An unknown flag stops the start. An unknown variable that begins with `NEEDLETAIL_` gets a warning.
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
            for option in OptionsText.options(in: section, with: declared) {
                text +=
                    "| \(usageCell(option)) | \(environmentCell(option)) | \(defaultCell(option)) "
                text +=
                    "| \(escapedForCell(option.parser.expects)) | \(escapedForCell(option.doc)) |\n"
            }
        }
        return text
    }

    private static func usageCell(_ option: Option) -> String {
        markdownCode(OptionsText.synopsis(of: option))
    }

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
}

/// A bar would end the table's cell, inside code marks too.
func escapedForCell(_ text: String) -> String {
    text.split(separator: "|", omittingEmptySubsequences: false).joined(separator: "\\|")
}
