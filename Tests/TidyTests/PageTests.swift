import Testing

@testable import write_pages

@Suite("Generated pages") struct PageTests {
    @Test func `a page is what its table in the code says`() {
        for (path, page) in WritePages.pages {
            let isCurrent = Tree.text(path) == page
            #expect(isCurrent, "\(path) is missing or stale: run ./dev docs")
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
