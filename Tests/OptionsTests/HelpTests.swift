import Testing

@testable import Options

@Suite("Help") struct HelpTests {
    private func printed(_ arguments: String...) throws(OptionsError) -> String {
        guard case .print(let text) = try Invocation.parse(arguments, environment: { _ in nil })
        else { return "" }
        return text
    }

    private let pages = [OptionsText.help, OptionsText.helpAll()] + Subcommand.allCases.map(\.help)

    @Test func `help fits two screens and begins with examples`() throws {
        let help = try printed("--help")
        #expect(help.count { $0 == "\n" } <= 48)
        #expect(help.split(separator: "\n")[1] == "Examples")
        #expect(help.contains("needletail token --admin") && help.contains("--help-all"))
    }

    @Test func `no line of any help is longer than 100 columns`() {
        for line in pages.joined().split(separator: "\n") { #expect(line.count <= 100, "\(line)") }
    }

    @Test func `every example of help is accepted`() throws {
        let examples = OptionsText.help.split(separator: "\n").dropFirst(2)
            .prefix { $0.hasPrefix(" ") }.map { $0.split(separator: "  ")[0].split(separator: " ") }
            .filter { $0.contains("needletail") }
        #expect(examples.count == 4)
        for example in examples {
            let arguments = example.drop { $0 != "needletail" }.dropFirst().map(String.init)
            _ = try Invocation.parse(arguments) { name in
                example[0] == "\(name)=…" ? "sixteen bytes or more" : nil
            }
        }
    }

    @Test func `the long help lists every option that works, and no help lists another`() throws {
        let all = try printed("--help-all")
        for option in Option.table {
            if option.section != .test {
                #expect(all.contains("\n  \(option.spelling)"), "\(option.spelling)")
            } else {
                #expect(!pages.joined().contains(option.spelling), "\(option.spelling)")
            }
        }
    }

    @Test func `each command is listed, and has a help of its own`() throws {
        for name in Subcommand.allCases.map(\.rawValue) {
            let own = try printed("help", name)
            #expect(own.hasPrefix("Usage: needletail \(name)"))
            #expect(try printed(name, "--help") == own)
            #expect(OptionsText.help.contains("\n  \(name) "))
        }
    }

    @Test func `help for a mistyped command suggests the right one`() {
        let error = #expect(throws: OptionsError.self) { try printed("help", "tokn") }
        #expect(error?.message.hasSuffix("no such command; did you mean token?") == true)
    }
}
