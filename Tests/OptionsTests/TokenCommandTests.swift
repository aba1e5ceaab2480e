import Testing

@testable import Options

@Suite("The token subcommand") struct TokenCommandTests {
    private func read(
        _ arguments: [String], _ environment: [String: String] = [:]
    ) -> (request: TokenRequest?, complaint: String?) {
        do throws(OptionsError) {
            let invocation = try Invocation.parse(["token"] + arguments) { environment[$0] }
            guard case .token(let request) = invocation else { return (nil, nil) }
            return (request, nil)
        } catch {
            return (nil, error.message)
        }
    }

    @Test func `it says for whom, which topics and how long`() {
        let line = [
            "--sub", "device-7", "--read", "devices/device-7", "--read=rooms/7/*", "--for", "30d",
        ]
        let request = read(line, ["JWT_SECRET": String(repeating: "s", count: 32)]).request
        #expect(request?.subject == "device-7")
        #expect(request?.read == ["devices/device-7", "rooms/7/*"])
        #expect(request?.write == nil)
        #expect(request?.lifetimeMs == 30 * 86_400_000)
        #expect(request?.directory == "./data")
        #expect(request?.secret != nil && request?.isAdmin == false)
    }

    @Test func `an admin's needs no name`() {
        let request = read(["--admin", "--dir", "/data"]).request
        #expect(request?.isAdmin == true && request?.subject == "admin")
        #expect(request?.directory == "/data" && request?.secret == nil)
    }

    @Test(arguments: [
        ([], "give --admin, --backend or --sub"), (["--sub"], "--sub needs a value"),
        (["--sub="], "--sub needs a value"),
        (["device-7"], "no such flag"), (["--sub", "a", "--for", "soon"], "is not a duration"),
        (["--sub", "a", "--for", "0"], "is not a duration"), (["--name", "a"], "no such flag"),
    ])
    func `what it can't carry out is refused with the right way`(
        _ arguments: [String], _ part: String
    ) {
        #expect(read(arguments).complaint?.contains(part) == true)
    }

    @Test func `a secret that no node takes is refused`() {
        #expect(read(["--sub", "a"], ["JWT_SECRET": "short"]).complaint?.contains("32") == true)
    }
}
