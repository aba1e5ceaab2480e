import Options
import Testing

@Suite("The cert subcommand") struct CertCommandTests {
    private func invocation(_ arguments: [String]) throws(OptionsError) -> Invocation {
        try Invocation.parse(arguments) { _ in nil }
    }

    @Test(
        arguments: [
            (["cert"], [], "tls", false),
            (["cert", "a.example", "10.0.0.2", "--p12"], ["a.example", "10.0.0.2"], "tls", true),
            (["cert", "--out=/etc/n", "fe80::1"], ["fe80::1"], "/etc/n", false),
            (["cert", "--out", "x", "*.home"], ["*.home"], "x", false),
        ] as [([String], [String], String, Bool)])
    func `cert takes names, and where the files go`(
        _ arguments: [String], _ names: [String], _ directory: String, _ withP12: Bool
    ) throws {
        guard case .cert(let request) = try invocation(arguments) else {
            Issue.record("\(arguments) asks for no certificate")
            return
        }
        #expect(request.names == names)
        #expect(request.directory == directory)
        #expect(request.withP12 == withP12)
    }

    @Test(
        arguments: [
            (["cert", "https://a.example"], "without https://"),
            (["cert", "localhost:6660"], "without a port"),
            (["cert", "--out"], "--out needs a value"),
            (["cert", "--key"], "no such flag"),
        ] as [([String], String)])
    func `a certificate asked for wrongly is answered with how to ask`(
        _ arguments: [String], _ part: String
    ) {
        #expect { try invocation(arguments) } throws: { "\($0)".contains(part) }
    }
}
