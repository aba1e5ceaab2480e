import Glibc
import HTTPAPI
public import Options
import Safety
import Storage
import Wire

/// `needletail import --table NAME FILE`: sends old notifications to the inboxes of a running node.
public enum NotificationImport {
    /// The exit status if some lines were not stored.
    private static let incompleteCode: Int32 = 3
    /// A wrong converter spoils every line, and the first few show how.
    private static let shownFaultsMax = 10

    public static func run(_ request: ImportRequest) throws -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        guard request.table.withBytes({ TableName.validate($0) }) == .valid else {
            throw LoadFailure(
                "import: --table: no table can have the name \(JSONText(value: request.table))")
        }
        let file = try ImportFile(request.file)
        let lines = try readAndCheck(file)
        let node = ImportNode(request)
        let limits = try node.fetchTableLimits()
        let plan = ImportPlan(consume lines, limits: limits)
        let upload = ImportUpload(plan, from: file, to: node, tableLimits: limits)
        printError(
            "importing \(describe(count: upload.report.totalCount)) into \(request.table) at "
                + "\(request.node.address)")
        do {
            try upload.run()
        } catch {
            print(upload.report.summary)
            let leftCount = upload.report.totalCount - upload.report.doneCount
            throw LoadFailure(
                "\(error). The import has stopped with \(describe(count: leftCount)) left: "
                    + "run it again before you send new ones, and it adds what is missing")
        }
        print(upload.report.summary)
        return upload.report.failedCount == 0 ? 0 : incompleteCode
    }

    private static func describe(count: Int) -> String {
        count == 1 ? "1 notification" : "\(count) notifications"
    }

    private static func readAndCheck(_ file: ImportFile) throws -> ImportPlan.Builder {
        var lines = ImportPlan.Builder()
        var faultCount = 0
        var progress = ImportProgress()
        try file.readAll { text, place in
            do throws(ImportLine.Fault) {
                lines.add(try ImportLine(text), at: place)
            } catch {
                faultCount += 1
                if faultCount <= shownFaultsMax {
                    printError("\(file.name), line \(place.line): \(error.reason)")
                }
            }
            progress.show("checked \(place.line) lines")
        }
        guard faultCount == 0 else {
            let count = faultCount == 1 ? "a malformed line" : "\(faultCount) malformed lines"
            throw LoadFailure("\(file.name) has \(count), so nothing was imported")
        }
        return lines
    }
}
