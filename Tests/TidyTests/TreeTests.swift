import Glibc
import Testing

@Suite("The tree") struct TreeTests {
    /// A file is one idea; 600 lines are comfortable, and past this it is two ideas.
    private static let linesMax = 900

    private static let sources = ["Sources", "Tests/Support/Simulation", "Tests/Support/Reference"]
        .flatMap { Tree.files(below: $0, endingIn: [".swift", ".c", ".h"]) }

    @Test func `no source file is longer than one idea`() {
        #expect(!TreeTests.sources.isEmpty)
        for path in TreeTests.sources {
            let count = Tree.lines(path).count
            #expect(count <= TreeTests.linesMax, "\(path) has \(count) lines")
        }
    }

    /// A table is one flat `switch`, and may be as long as it has rows.
    @Test func `no function is longer than 100 lines`() {
        let tables = ["RouteTable.swift: public var row", "Dispatch.swift: public func execute"]
        var long: [String] = []
        for path in Tree.files(below: "Sources", endingIn: [".swift"]) {
            let name = path.split(separator: "/").last ?? ""
            long += Self.longFunctions(in: Tree.lines(path)).map { "\(name): \($0)" }
        }
        #expect(long.sorted() == tables.sorted())
    }

    /// The formatter indents a body, so it ends at the next line that is not indented further.
    private static func longFunctions(in lines: [Substring]) -> [Substring] {
        let indents = lines.map { $0.utf8.prefix { $0 == 0x20 }.count }
        return lines.indices.compactMap { first in
            let end = lines[(first + 1)...].indices.first {
                indents[$0] <= indents[first] && !lines[$0].isEmpty
                    && !"){".utf8.contains(lines[$0].utf8.dropFirst(indents[$0]).first ?? 0)
            }
            guard let end, end - first + 1 > 100,
                ["func ", "var ", "init(", "init?("].contains(where: { Tree.has(lines[first], $0) })
            else { return nil }
            return lines[first].dropFirst(indents[first]).prefix { !"(:<".contains($0) }
        }
    }

    /// Programs, whose names are in lower case, and modules of C need none.
    @Test func `a module has one README`() {
        for (name, folder) in Tree.modules where name.first?.isUppercase == true {
            let files = Tree.files(below: folder)
            guard files.contains(where: { $0.hasSuffix(".swift") }) else { continue }
            #expect(files.filter { $0.hasSuffix(".md") } == ["\(folder)/README.md"])
        }
    }

    /// What was left for later belongs in an issue, where somebody finds it.
    @Test func `nothing is left as a note to oneself`() {
        let marks = ["TO" + "DO", "FIX" + "ME", "XX" + "X"]
        for path in TreeTests.sources + Tree.files(below: "Tests", endingIn: [".swift"]) {
            let text = Tree.text(path)
            #expect(marks.filter { Tree.has(text, $0) } == [], "\(path)")
        }
    }

    /// A path of somebody's machine works nowhere else. A file with a NUL was built, not written.
    @Test func `no file names a path of one machine`() {
        let paths = ["/wo" + "rk/", "/ro" + "ot/", "/ho" + "me/", "/Us" + "ers/", "/tmp/" + "nt"]
        for path in Tree.files() {
            let text = Tree.text(path)
            guard strlen(text) == text.utf8.count else { continue }
            #expect(paths.filter { Tree.has(text, $0) } == [], "\(path)")
        }
    }

    private static let decisions = Tree.names(in: "docs/internals/decisions")
        .filter { $0.hasSuffix(".md") && $0 != "README.md" }

    @Test func `the index lists every decision`() {
        let rows = Tree.lines("docs/internals/decisions/README.md")
        let firstCells = rows.compactMap { $0.split(separator: "|").first }
        for name in TreeTests.decisions {
            let count = firstCells.count { Tree.has($0, "(\(name))") }
            #expect(count == 1, "give \(name) one row in docs/internals/decisions/README.md")
        }
    }

    @Test func `decisions are numbered from 1 without a gap`() {
        #expect(!TreeTests.decisions.isEmpty)
        for (index, name) in TreeTests.decisions.enumerated() {
            let number = String(index + 1)
            let expected = String(repeating: "0", count: 4 - number.count) + number + "-"
            #expect(name.hasPrefix(expected), "\(name) should begin with \(expected)")
        }
    }

    /// A decision is worth keeping for what it refused and for what would reopen it.
    @Test func `a decision says what was chosen, what was refused and what would change it`() {
        for name in TreeTests.decisions {
            let text = Tree.text("docs/internals/decisions/\(name)").lowercased()
            for part in ["chosen", "refused", "change our mind"] {
                #expect(text.contains(part), "\(name) says nothing under \"\(part)\"")
            }
        }
    }

    /// Links that lead nowhere are the first thing a newcomer meets.
    @Test func `links between pages lead to files and headings`() {
        var anchorsByPage: [String: Set<String>] = [:]
        for path in Tree.files(endingIn: [".md"]) {
            let folder = path.split(separator: "/").dropLast().map { "\($0)/" }.joined()
            for link in Tree.text(path).matches(of: /\]\(([^)\s#]*)(?:#([^)]*))?\)/) {
                let (_, target, anchor) = link.output
                if target.contains("://") || target.hasPrefix("mailto:") { continue }
                let page = target.isEmpty ? path : folder + target
                let exists = Tree.exists(page)
                #expect(exists, "\(path): \(target)")
                guard exists, page.hasSuffix(".md"), let anchor else { continue }
                let anchors = anchorsByPage[page] ?? anchors(in: Tree.text(page))
                anchorsByPage[page] = anchors
                let hasHeading = anchors.contains(String(anchor))
                #expect(hasHeading, "\(path): \(target)#\(anchor)")
            }
        }
    }

    /// As GitHub and the node's own pages make them of the headings.
    private func anchors(in text: String) -> Set<String> {
        let headings = text.split(separator: "\n").filter { $0.hasPrefix("#") }
        return Set(
            headings.map { heading in
                let title = heading.drop { $0 == "#" || $0 == " " }.lowercased()
                let kept = title.filter { $0.isLetter || $0.isNumber || " -_".contains($0) }
                return kept.replacing(" ", with: "-")
            })
    }
}
