import Glibc
import Testing

@Suite("The tree") struct TreeTests {
    /// A file is one idea; 600 lines are comfortable, and past this it is two ideas.
    private static let linesMax = 900

    private static let sources = Tree.files(
        below: "Sources", endingIn: [".swift", ".c", ".h"])

    @Test func `no source file is longer than one idea`() {
        #expect(!TreeTests.sources.isEmpty)
        for path in TreeTests.sources {
            let count = Tree.lines(path).count
            #expect(count <= TreeTests.linesMax, "\(path) has \(count) lines")
        }
    }

    /// Programs, whose names are in lower case, and modules of C need none.
    @Test func `a module has one README`() {
        for name in Tree.names(in: "Sources") where name.first?.isUppercase == true {
            let files = Tree.files(below: "Sources/\(name)")
            guard files.contains(where: { $0.hasSuffix(".swift") }) else { continue }
            #expect(files.filter { $0.hasSuffix(".md") } == ["Sources/\(name)/README.md"])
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
        let places = ["/wo" + "rk/", "/ro" + "ot/", "/ho" + "me/", "/Us" + "ers/", "/tmp/" + "nt"]
        for path in Tree.files() {
            let text = Tree.text(path)
            guard strlen(text) == text.utf8.count else { continue }
            #expect(places.filter { Tree.has(text, $0) } == [], "\(path)")
        }
    }

    @Test func `decisions are numbered from 1 without a gap`() {
        let pages = Tree.names(in: "docs/internals/decisions").filter { $0.hasSuffix(".md") }
        #expect(!pages.isEmpty)
        for (index, name) in pages.enumerated() {
            let number = String(index + 1)
            let expected = String(repeating: "0", count: 4 - number.count) + number + "-"
            #expect(name.hasPrefix(expected), "\(name) should begin with \(expected)")
        }
    }

    /// A decision is worth keeping for what it refused and for what would reopen it.
    @Test func `a decision says what was chosen, what was refused and what would change it`() {
        for name in Tree.names(in: "docs/internals/decisions") where name.hasSuffix(".md") {
            let text = Tree.text("docs/internals/decisions/\(name)").lowercased()
            for part in ["chosen", "refused", "change our mind"] {
                #expect(text.contains(part), "\(name) says nothing under \"\(part)\"")
            }
        }
    }

    /// Links that lead nowhere are the first thing a newcomer meets.
    @Test func `links between pages lead to files`() {
        for path in Tree.files(endingIn: [".md"]) {
            let folder = path.split(separator: "/").dropLast().joined(separator: "/")
            for link in Tree.text(path).matches(of: /\]\(([^)\s#]+)(#[^)]*)?\)/) {
                let target = String(link.output.1)
                if target.contains("://") || target.hasPrefix("mailto:") { continue }
                let full = folder.isEmpty ? target : "\(folder)/\(target)"
                let exists = Tree.exists(full)
                #expect(exists, "\(path): \(target)")
            }
        }
    }
}
