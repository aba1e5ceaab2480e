import Testing

@testable import Options

@Suite("The check subcommand") struct CheckCommandTests {
    private func invocation(_ arguments: [String]) throws -> Invocation {
        try Invocation.parse(arguments, environment: { _ in nil })
    }

    private func complaint(_ arguments: [String]) -> String? {
        do throws(OptionsError) {
            _ = try Invocation.parse(arguments, environment: { _ in nil })
            return nil
        } catch {
            return error.message
        }
    }

    @Test(arguments: [
        (["check", "/data"], "/data", nil),
        (["check", "/data", "--repair", "/new"], "/data", "/new"),
        (["check", "--repair=/new", "/data"], "/data", "/new"),
        (["check", "--", "--odd"], "--odd", nil),
    ])
    func `check takes a directory, and another one to repair into`(
        _ arguments: [String], _ directory: String, _ target: String?
    ) throws {
        guard case .check(let request) = try invocation(arguments) else {
            Issue.record("\(arguments) is no check")
            return
        }
        #expect(request == CheckRequest(directory: directory, repairInto: target))
    }

    @Test(arguments: [
        (["check"], "DIR is missing"),
        (["check", "a", "b"], "unexpected argument"),
        (["check", "a", "--repair"], "--repair needs a value"),
        (["check", "a", "--repair", "--x"], "--repair needs a value"),
        (["check", "a", "--repair="], "--repair needs a value"),
        (["check", "a", "--fix"], "no such flag"),
        (["check", "a", "--repair", "a"], "nothing is repaired in place"),
    ])
    func `a check asked for wrongly is answered with how to ask`(
        _ arguments: [String], _ part: String
    ) {
        #expect(
            complaint(arguments)?.contains(part) == true, "\(complaint(arguments) ?? "accepted")")
    }
}
