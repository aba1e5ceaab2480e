import Testing

@testable import CLI

@Suite("Words of a command line") struct WordsTests {
    private func split(_ text: String) -> CommandTokenizer.Split {
        CommandTokenizer.split(Array(text.utf8))
    }

    private func arguments(_ arguments: String...) -> CommandTokenizer.Split {
        .arguments(arguments.map { Array($0.utf8) })
    }

    @Test func `blanks part words, quotes keep them together`() {
        #expect(split("") == arguments())
        #expect(split("  get   a\tb ") == arguments("get", "a", "b"))
        #expect(split("set a \"b c\"") == arguments("set", "a", "b c"))
        #expect(split("set a 'b \"c\" d'") == arguments("set", "a", "b \"c\" d"))
        #expect(split("a \"\" ''") == arguments("a", "", ""))
        #expect(split("ab\"c d\"") == arguments("abc d"))
        #expect(split("über \"日本 語\"") == arguments("über", "日本 語"))
    }

    @Test func `double quotes know escapes, single quotes only their own`() {
        #expect(split(#""a\n\r\t\b\a\\\"\q""#) == .arguments([[97, 10, 13, 9, 8, 7, 92, 34, 113]]))
        #expect(split(#""\x00\xfF\xg0""#) == .arguments([[0, 255, 120, 103, 48]]))
        #expect(split(#"'a\n\'b'"#) == arguments(#"a\n'b"#))
    }

    @Test func `what is not closed is open, what goes on behind a quote is wrong`() {
        for line in ["\"", "'", "a \"b", "a 'b\\'", "\"a\\\""] {
            #expect(split(line) == .openQuote)
        }
        for line in ["\"a\"b", "'a'\"b\"", "a \"b\"c d"] { #expect(split(line) == .invalid) }
    }

    @Test func `a text is as many commands as it has lines outside of quotes`() {
        let text = "set a \"1\n2\"\n\n  \nget a\nset b '"
        let commands = CommandTokenizer.splitCommands(in: Array(text.utf8)).map {
            String(decoding: $0, as: UTF8.self)
        }
        #expect(commands == ["set a \"1\n2\"", "get a", "set b '"])
    }

    @Test func `a quoted string reads back as what it was`() {
        let bytes = (0...255).map { UInt8($0) }
        #expect(CommandTokenizer.split(CommandTokenizer.quoted(bytes)) == .arguments([bytes]))
        #expect(
            String(decoding: CommandTokenizer.quoted([0, 34, 92, 10, 65, 255]), as: UTF8.self)
                == #""\x00\"\\\nA\xff""#)
    }
}
