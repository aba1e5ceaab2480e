import Foundation
import Testing

/// A bare closure gains a thunk each time it enters or leaves generic code, so one that is stored
/// again and again overflows the stack. See `Callback`.
@Suite("Stored closures") struct ClosureTests {
    /// The lines of a file without comments and strings.
    private struct Source {
        let path: String
        let lines: [String]
        /// The names that this file gives to types of closures.
        let aliases: [String]

        init(path: String, lines: [Substring]) {
            self.path = path
            self.lines = lines.map(Self.code)
            aliases = self.lines.filter { Tree.has($0, "typealias ") && Tree.has($0, "->") }
                .filter { !Tree.has($0, "= Callback<") && !Tree.has($0, "@convention(c)") }
                .compactMap { ClosureTests.word(after: "typealias", in: $0) }
        }

        /// An alias in a type is known to other files by the name of that type, which is the file's.
        var exportedAliases: [String] {
            let owner = path.split(separator: "/").last?.prefix { $0 != "." && $0 != "+" } ?? ""
            return aliases.map { alias in
                lines.contains { $0.hasPrefix("typealias \(alias)") } ? alias : "\(owner).\(alias)"
            }
        }

        private static func code(in line: Substring) -> String {
            guard Tree.has(line, "\"") || Tree.has(line, "//") else { return String(line) }
            let pieces = line.split(separator: "\"", omittingEmptySubsequences: false)
            let outside = pieces.enumerated().filter { $0.offset % 2 == 0 }.map(\.element)
            return outside.joined().components(separatedBy: "//")[0]
        }
    }

    /// Names with their dots, arrows, and each other character by itself.
    private static func tokens(of line: String) -> [String] {
        var tokens: [String] = []
        var isInName = false
        for character in line {
            let isOfName = character.isLetter || character.isNumber || "_.".contains(character)
            if (isOfName && isInName) || (character == ">" && tokens.last == "-") {
                tokens[tokens.count - 1].append(character)
            } else {
                tokens.append(String(character))
            }
            isInName = isOfName
        }
        return tokens
    }

    private static func word(after keyword: String, in line: String) -> String? {
        tokens(of: line).drop { $0 != keyword }.dropFirst(2).first
    }

    /// Whether the type of a closure stands in square or angle brackets, except those of `Callback`.
    private static func hasBareElement(_ line: String, aliases: Set<String>) -> Bool {
        var open: [String] = []
        var previous = ""
        for token in tokens(of: line) {
            defer { previous = token }
            if token == "->" || aliases.contains(token), ["[", "<"].contains(open.last) {
                return true
            }
            switch token {
            case "[", "{": open.append(token)
            case "<" where previous.first?.isUppercase == true:
                open.append(previous == "Callback" ? previous : token)
            case "]", "}": _ = open.popLast()
            case ">" where open.last == "<" || open.last == "Callback": open.removeLast()
            default: break
            }
        }
        return false
    }

    /// `take` and `exchange` are generic, so they wrap the closure in an optional property.
    private static func optionalClosures(in source: Source, aliases: Set<String>) -> [String] {
        source.lines.filter { Tree.has($0, "var ") && Tree.has($0, "?") }.compactMap { line in
            let type = tokens(of: line).drop { $0 != ":" }.prefix { $0 != "=" && $0 != "{" }
            let isOptional = type.last { $0 != " " } == "?" && !type.contains("Callback")
            let hasClosure = type.contains { $0 == "->" || aliases.contains($0) }
            return isOptional && hasClosure ? word(after: "var", in: line) : nil
        }
    }

    private static func mistakes(in source: Source, exported: [String]) -> [Int] {
        let aliases = Set(source.aliases + exported)
        let taken = optionalClosures(in: source, aliases: aliases).flatMap {
            [" \($0).take()", ".\($0).take()", "exchange(&\($0),"]
        }
        return source.lines.indices.filter { index in
            let line = source.lines[index]
            if taken.contains(where: { Tree.has(line, $0) }) { return true }
            if Tree.has(line, ".invoke"), !Tree.has(line, ".invoke(") { return true }
            guard Tree.has(line, "[") || Tree.has(line, "<") else { return false }
            return (Tree.has(line, "->") || aliases.contains { Tree.has(line, $0) })
                && hasBareElement(line, aliases: aliases)
        }
    }

    @Test func `a closure in a generic container is a Callback, and stays in it`() {
        let sources = Tree.files(below: "Sources", endingIn: [".swift"]).map {
            Source(path: $0, lines: Tree.lines($0))
        }
        let exported = sources.flatMap(\.exportedAliases)
        let found = sources.flatMap { source in
            Self.mistakes(in: source, exported: exported).map { "\(source.path):\($0 + 1)" }
        }
        #expect(found == [])
    }

    @Test func `planted mistakes are found`() {
        let fine = """
            typealias Action = (inout Shard) -> Void
            var steps: [Callback<(inout Shard) -> Result<Int, Failure>>] = []  // [() -> Void]
            var block: (count: Int, then: ([UInt8]) -> Void)?
            func run(_ actions: [Callback<Action>], then: ([Int]) -> [Int]) { step.invoke(1 < 2) }
            """
        let wrong = """
            var steps: [(inout Shard) -> Bool] = []
            var barriers: [UInt64: (left: Int, next: () -> Void)] = [:]
            var waits = WaitList<Action>()
            var delayed: [TaskQueue.Task] = []
            guard var block = self.block.take() else { return }
            steps.append(Callback(step.invoke))
            """
        let source = Source(
            path: "Planted.swift", lines: (fine + "\n" + wrong).split(separator: "\n"))
        #expect(Self.mistakes(in: source, exported: ["TaskQueue.Task"]) == Array(4...9))
    }
}
