import Testing

@testable import Options

@Suite("Option table") struct OptionTableTests {
    @Test func `no two options share a name or a variable`() {
        let names = Option.table.map(\.spelling)
        #expect(Set(names).count == names.count)
        let variables = Option.table.flatMap(\.environment)
        #expect(Set(variables).count == variables.count)
    }

    @Test func `every default is within its own range`() {
        for option in Option.table {
            guard case .value(let text) = option.default else { continue }
            var configuration = Configuration()
            #expect(option.parser.parse(text, &configuration), "\(option.spelling) \(text)")
        }
    }

    @Test func `every option says what it is for in a message`() {
        for option in Option.table {
            #expect(option.doc.hasSuffix("."), "\(option.spelling)")
            #expect(!option.doc.contains("\n"), "\(option.spelling)")
        }
    }

    @Test func `secrets have no flag`() {
        for option in Option.table where option.parser.isSecret {
            #expect(option.kind == .environment, "\(option.spelling)")
        }
    }
}
