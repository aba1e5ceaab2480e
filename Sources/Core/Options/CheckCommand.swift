/// `needletail check DIR [--repair OUT]`.
public struct CheckRequest: Sendable, Equatable {
    public var directory: String
    /// The directory for the recovered data; nil: only print a report.
    public var repairInto: String?
}

/// Parses the arguments of `check`.
enum CheckCommand {
    static let usage = "needletail check DIR [--repair OUT]"

    static let help = """
        Usage: \(usage)

        Verifies the data directory DIR and reports any corruption. It changes nothing.
        Exit codes: 0 a node can start there, 1 it cannot, 64 usage error.

          --repair OUT                      Copies the data up to the damage into the new directory OUT.
                                            Stop the node first. DIR is not changed.

        """

    static func parse(_ arguments: [String]) throws(OptionsError) -> Invocation {
        var request = CheckRequest(directory: "")
        var scanner = ArgumentScanner(arguments, dashesEndFlags: true)
        while let argument = scanner.next() {
            let text = argument.text
            if argument.isFlag {
                guard argument.name == "--repair" else {
                    throw OptionsError("check: \(ValueText.quoted(text)): no such flag; \(remedy)")
                }
                guard let value = scanner.valueUnlessFlag(of: argument), !value.isEmpty else {
                    throw OptionsError("check: --repair needs a value: the path of a new directory")
                }
                request.repairInto = value
            } else if request.directory.isEmpty, !text.isEmpty {
                request.directory = text
            } else {
                throw OptionsError(
                    "check: \(ValueText.quoted(text)): unexpected argument; \(remedy)")
            }
        }
        if request.directory.isEmpty { throw OptionsError("check: DIR is missing; \(remedy)") }
        if request.directory == request.repairInto {
            throw OptionsError(
                "check: --repair needs another directory: nothing is repaired in place")
        }
        return .check(request)
    }

    private static let remedy = "usage: \(usage)"
}
