/// Renders a sample for each client. The top of the HTTP page defines the variables that samples use.
extension Operation {
    public static let node = "http://127.0.0.1:6660"

    var url: String { Self.node + sample.path }
    private var isStream: Bool { replies.contains { $0.type == "text/event-stream" } }

    /// The variable that holds the user's or the admin's token, as the top of the page defines it.
    private var token: (shell: String, script: String)? {
        switch access {
        case .anyone, .readers: nil
        case .signedIn, .owner: ("TOKEN", "token")
        case .backend, .admin: ("ADMIN", "admin")
        }
    }

    public var curl: String {
        if let own = sample.curl { return own }
        var arguments = ["curl"]
        if isStream { arguments.append("-N") }
        // With a body curl sends POST by itself.
        if method != "GET", method != "POST" || sample.body == nil {
            arguments.append("-X \(method)")
        }
        if let body = sample.body {
            arguments.append(
                "--json '\(method == "PUT" && wrapsValue ? "{\"value\":\(body)}" : body)'")
        }
        if let token { arguments.append("-H \"Authorization: Bearer $\(token.shell)\"") }
        arguments.append(url.contains { "?&*".contains($0) } ? "'\(url)'" : url)
        return arguments.joined(separator: " ")
    }

    public var javascript: String {
        if let own = sample.javascript { return own }
        let token = token.map { $0.script == "token" ? "{ token }" : "{ token: \($0.script) }" }
        if isStream {
            return "needletail.watch('\(url)', console.log\(token.map { ", \($0)" } ?? ""))"
        }
        let arguments = ["'\(url)'", payload, token].compactMap { $0 }.joined(separator: ", ")
        return "await needletail.\(method.lowercased())(\(arguments))"
    }

    public var python: String {
        if let own = sample.python { return own }
        if isStream {
            return "for change in client.subscribe(\"\(sample.path)\"):\n    print(change)"
        }
        let client = token?.script == "admin" ? "admin_client" : "client"
        let body = payload.map { method == "PUT" && wrapsValue ? "{\"value\":\($0)}" : $0 }
        return Self.pythonRequest(client, method, sample.path, body)
    }

    static func pythonRequest(_ client: String, _ method: String, _ path: String, _ body: String?)
        -> String
    {
        "\(client).request(\"\(method)\", \"\(path)\"\(body.map { ", " + inPython($0) } ?? ""))"
    }

    private var payload: String? { sample.body ?? (method == "POST" ? "{}" : nil) }

    /// A record's value is wrapped in `{"value":…}`. A table's rules are sent unwrapped.
    private var wrapsValue: Bool { name != "putTable" && name != "putHook" }

    /// Turns JSON into Python. Only `true`, `false` and `null` differ.
    private static func inPython(_ json: String) -> String {
        json.replacing(":true", with: ":True").replacing(":false", with: ":False")
            .replacing(":null", with: ":None")
    }
}
