import Testing

/// A test must give the same verdict on a slow machine, on a busy one, and in each run.
@Suite("Steady tests") struct SteadinessTests {
    /// For each file, how many of its lines sleep, read a clock or use unseeded randomness.
    private static let list = "Tests/Support/unsteady-lines.txt"

    private static let advice = """
        Instead of sleeping, wait for a condition (`eventually`, `until`) or move the node's clock \
        (`advanceClock`, `advance_clock`). Instead of reading a clock, count the work. \
        Take random input from `SeededRandom()` or `random.Random(SEED)`.
        """

    private static let swiftWords = [
        "sleep(", "nap(", "isQuiet(forMs", "monotonicMs(", "monotonicNs(", "wallClockMs(",
        "time(nil)", "clock_gettime(", "gettimeofday(", "ContinuousClock", "SuspendingClock",
        " Date()", "Date.now", ".ticks", "SystemRandomNumberGenerator", "arc4random",
        ".randomElement()", ".shuffle()", ".shuffled()", "Bool.random()",
    ]

    private static let pythonWords = [
        "sleep(", "time.time(", "time.time_ns(", "time.monotonic", "time.perf_counter",
        "time.process_time", "datetime.now(", "urandom(", "SystemRandom", "Random()",
        "secrets.token", "uuid4(",
    ]

    /// The tests of this folder only name such words.
    private static let swiftFiles = Tree.files(below: "Tests", endingIn: [".swift"]).filter {
        !$0.hasPrefix("Tests/TidyTests/")
    }

    @Test func `no test gets a new sleep, clock or unseeded randomness`() {
        let allowed = Tree.counts(listedIn: Self.list)
        let found = Self.foundCounts()
        #expect(!found.isEmpty)
        for path in Set(allowed.keys).union(found.keys).sorted() {
            let (most, count) = (allowed[path] ?? 0, found[path] ?? 0)
            if count > most {
                Issue.record(
                    """
                    \(path) has \(count) lines that sleep, read a clock or use unseeded randomness. \
                    \(Self.list) allows \(most). \(Self.advice)
                    """)
            } else if count < most {
                let change = count == 0 ? "remove its line" : "write: \(path) \(count)"
                Issue.record("\(path) has fewer such lines now. In \(Self.list), \(change)")
            }
        }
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

    @Test func `planted lines are found`() {
        #expect(Self.count(inSwift: "usleep(5)\nlet t = monotonicMs()\nInt.random(in: 0..<9)") == 3)
        #expect(Self.count(inSwift: "// nap(ms: 1)\nInt.random(in: 0..<9, using: &dice)") == 0)
        #expect(Self.count(inPython: "import random\ntime.sleep(1)\nx = random.choice(a)") == 2)
        #expect(Self.count(inPython: "import random\nrandom.Random(1)\nself.random.random()") == 0)
    }

    private static func foundCounts() -> [String: Int] {
        var counts: [String: Int] = [:]
        for path in swiftFiles { counts[path] = count(inSwift: Tree.text(path)) }
        for path in Tree.files(below: "Tests/System", endingIn: [".py"]) {
            counts[path] = count(inPython: Tree.text(path))
        }
        return counts.filter { $0.value > 0 }
    }

    private static func count(inSwift text: String) -> Int {
        lines(of: text, with: swiftWords + [".random(in"], comment: "//").count { line in
            swiftWords.contains { Tree.has(line, $0) } || !Tree.has(line, "using:")
        }
    }

    private static func count(inPython text: String) -> Int {
        // In a file that does not import the module, `random` is the name of a seeded generator.
        let hasModule = Tree.has(text, "import random\n")
        return lines(of: text, with: pythonWords + ["random."], comment: "#").count { line in
            pythonWords.contains { Tree.has(line, $0) }
                || hasModule && line.contains(/(^|[^\w.])random\.[a-z]/)
        }
    }

    /// The lines that have one of the words and are no comments.
    private static func lines(of text: String, with words: [String], comment: String) -> [String] {
        let present = words.filter { Tree.has(text, $0) }
        if present.isEmpty { return [] }
        return text.utf8.split(separator: UInt8(ascii: "\n"))
            .map { String(decoding: $0, as: UTF8.self) }
            .filter { line in present.contains { Tree.has(line, $0) } }
            .filter { !$0.drop { $0 == " " }.hasPrefix(comment) }
    }
}
