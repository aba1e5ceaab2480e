import Machine
import Wire

/// Counts what has become of each line of an import, and names the lines that need attention.
struct ImportReport {
    let totalCount: Int
    var importedCount = 0
    private(set) var failedCount = 0
    private var presentCount = 0
    private var droppedCount: Int
    private let replacedCount: Int
    private let fileName: String

    init(_ plan: ImportPlan, fileName: String) {
        self.fileName = fileName
        droppedCount = plan.droppedCount
        replacedCount = plan.replacedCount
        totalCount = plan.entries.count + droppedCount + replacedCount
    }

    var doneCount: Int {
        importedCount + presentCount + replacedCount + droppedCount + failedCount
    }

    var summary: String {
        var lines = ["imported: \(importedCount)", "already there: \(presentCount)"]
        if replacedCount > 0 { lines.append("replaced by a later line: \(replacedCount)") }
        if droppedCount > 0 { lines.append("beyond keep or keep_for: \(droppedCount)") }
        lines.append("not stored: \(failedCount)")
        return lines.joined(separator: "\n")
    }

    mutating func addFailure(of entry: ImportPlan.Entry, reason: String) {
        failedCount += 1
        printError("\(fileName), line \(entry.place.line): not stored: \(reason)")
    }

    mutating func add(_ verdict: InboxContents.Verdict, of entry: ImportPlan.Entry, key: [UInt8]) {
        switch verdict {
        case .present: presentCount += 1
        case .dropped: droppedCount += 1
        case .missing:
            addFailure(
                of: entry,
                reason: "the inbox \(JSONText(string: key)) has had a later entry, "
                    + "or this one was removed after an earlier import")
        }
    }
}

/// A line on stderr every two seconds, which suits a log file as well as a terminal.
struct ImportProgress {
    private static let intervalMs: UInt64 = 2000

    private var shownAtMs = Clock.monotonicMs()

    mutating func show(_ text: @autoclosure () -> String) {
        let nowMs = Clock.monotonicMs()
        guard nowMs - shownAtMs >= Self.intervalMs else { return }
        shownAtMs = nowMs
        printError(text())
    }
}
