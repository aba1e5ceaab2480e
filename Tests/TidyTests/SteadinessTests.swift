import Testing

/// A test must give the same verdict on a slow machine, on a busy one, and in each run.
@Suite("Steady tests") struct SteadinessTests {
    /// The tests of this folder only name such words.
    private static let swiftFiles = Tree.files(below: "Tests", endingIn: [".swift"]).filter {
        !$0.hasPrefix("Tests/TidyTests/")
    }

    /// `./dev measure` runs only the tests with one of two traits. In all others, such a bound is off.
    @Test func `a bound for measuring is in a file that gets measured`() {
        let bounds = ["isMeasuring", " within(ms:", "requireInTime", "inOneOfSeveralTries"]
        for path in Self.swiftFiles where !path.hasPrefix("Tests/Support/") {
            let text = Tree.text(path)
            if Tree.has(text, ".measures") || Tree.has(text, "alsoMeasures") { continue }
            let used = bounds.filter { Tree.has(text, $0) }
            #expect(used == [], "\(path): give the test the trait .alsoMeasures or .measures")
        }
    }
}
