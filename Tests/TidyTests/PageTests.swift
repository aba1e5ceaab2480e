import FeatureKit
import Options
import Testing

@testable import write_pages

@Suite("Generated pages") struct PageTests {
    @Test func `a page is what its table in the code says`() {
        for (path, page) in WritePages.pages {
            let isCurrent = Tree.text(path) == page
            #expect(isCurrent, "\(path) is missing or stale: run ./dev docs")
        }
    }

    @Test func `each option of a feature says what it is for in a sentence`() {
        for option in WritePages.declarations.options {
            #expect(option.doc.hasSuffix(".") && !option.doc.contains("\n"), "\(option.spelling)")
        }
    }

    @Test func `every page of docs is in the binary`() {
        let embedded = Tree.text("Sources/Console/CConsole.c")
        for path in Tree.files(below: "docs", endingIn: [".md"])
        where !Tree.has(path, "/decisions/") {
            // The binary serves each page by its name alone, without its folder.
            let name = path.split(separator: "/").last ?? ""
            #expect(
                embedded.contains("\"../../\(path)\"")
                    && embedded.contains("\"/assets/docs/\(name)\""),
                "give \(path) an array and a row in Sources/Console/CConsole.c")
        }
    }
}
