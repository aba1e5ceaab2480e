import Testing

/// `unsafe` points at the danger only as long as it is rare.
@Suite("Unsafe code") struct UnsafeTests {
    /// For each folder, how many of its lines have an `unsafe` mark.
    private static let list = "Tests/Support/unsafe-lines.txt"
    private static let sources = Tree.files(below: "Sources", endingIn: [".swift"])

    @Test func `no folder gets more unsafe lines`() {
        var found: [String: Int] = [:]
        for path in Self.sources {
            let folder = path.split(separator: "/").dropLast().joined(separator: "/")
            found[folder, default: 0] += Self.unsafeLines(in: Tree.text(path))
        }
        let allowed = Tree.counts(listedIn: Self.list)
        #expect(!allowed.isEmpty)
        for folder in Set(allowed.keys).union(found.keys).sorted() {
            let most = allowed[folder] ?? 0
            let count = found[folder] ?? 0
            if count > most {
                Issue.record(
                    """
                    \(folder) has \(count) lines with `unsafe`, and \(Self.list) allows \(most). \
                    Sources/Core/Safety/README.md says what to use instead.
                    """)
            } else if count < most {
                let change = count == 0 ? "remove its line" : "write: \(folder) \(count)"
                Issue.record("\(folder) has fewer unsafe lines now. In \(Self.list), \(change)")
            }
        }
    }

    @Test func `each safe mark says why it is true`() {
        for path in Self.sources {
            let lines = Self.unexplainedMarks(in: Tree.text(path))
            #expect(lines == [], "\(path): the comment needs a sentence \"It is safe because …\"")
        }
    }

    @Test func `planted marks are found`() {
        #expect(Self.unsafeLines(in: "unsafe free(p)\n@unsafe func f()\nf(unsafe p[0])") == 3)
        #expect(Self.unsafeLines(in: "/// An unsafe pointer.\nspan.unsafeBuffer") == 0)
        #expect(Self.unexplainedMarks(in: "/// A view.\n@safe struct A {}") == [2])
        #expect(Self.unexplainedMarks(in: "/// It is safe\n/// because it owns it.\n@safe") == [])
    }

    private static func unsafeLines(in text: String) -> Int {
        guard Tree.has(text, "unsafe") else { return 0 }
        return trimmedLines(of: text).count { line in
            guard Tree.has(line, "unsafe"), !line.hasPrefix("//") else { return false }
            return line.split { !$0.isLetter }.contains("unsafe")
        }
    }

    /// The numbers of the lines whose `@safe` has no reason in the comment above it.
    private static func unexplainedMarks(in text: String) -> [Int] {
        guard Tree.has(text, "@safe") else { return [] }
        var numbers: [Int] = []
        var comment = ""
        for (index, line) in trimmedLines(of: text).enumerated() {
            if line.hasPrefix("//") {
                comment += line.drop { $0 == "/" }
                continue
            }
            // A stored value of a safe type reads no other memory.
            let isField =
                (Tree.has(line, " var ") || Tree.has(line, " let ")) && !Tree.has(line, "{")
                && !Tree.has(line, "nsafe")
            if Tree.has(line, "@safe"), !isField, !Tree.has(comment, "It is safe because") {
                numbers.append(index + 1)
            }
            let isAttribute = line.hasPrefix("@") && !line.contains("{")
            if !isAttribute { comment = "" }
        }
        return numbers
    }

    private static func trimmedLines(of text: String) -> [String] {
        text.utf8.split(separator: UInt8(ascii: "\n"), omittingEmptySubsequences: false).map {
            String(decoding: $0.drop { $0 == UInt8(ascii: " ") }, as: UTF8.self)
        }
    }
}
