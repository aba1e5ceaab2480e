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
        let embedded = Tree.text("Sources/CConsole/CConsole.c")
        for name in Tree.names(in: "docs") where name.hasSuffix(".md") {
            #expect(
                embedded.contains("\"/assets/docs/\(name)\""),
                "give docs/\(name) an array and a row in Sources/CConsole/CConsole.c")
        }
    }
}
