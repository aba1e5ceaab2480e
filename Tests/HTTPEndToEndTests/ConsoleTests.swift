import TestClient
import Testing

@Suite struct `Pages in the binary` {
    @Test(arguments: IODriver.allCases)
    func `a page comes with all it needs, and a policy that allows no more`(
        _ io: IODriver
    ) throws {
        let server = try Server.start(io: io)
        let client = try server.connect()
        var waiting = ["/", "/client", "/login", "/needletail-inbox.js", "/assets/needletail.py"]
        var seen: Set<String> = []
        while let target = waiting.popLast() {
            guard seen.insert(target).inserted else { continue }
            let page = try client.request("GET", target)
            #expect(page.status == 200, "\(target)")
            #expect(page.header("x-content-type-options") == "nosniff")
            let policy = try #require(page.header("content-security-policy"))
            #expect(policy.contains("default-src 'none'") && !policy.contains("unsafe"))
            let head = try client.request("HEAD", target)
            #expect(head.header("content-length") == String(page.text.utf8.count))
            waiting += references(in: page.text, at: target)
        }
        #expect(
            seen.isSuperset(of: ["/assets/style.css", "/assets/landing.js", "/assets/client.js"]))
        #expect(seen.isSuperset(of: ["/signup", "/dashboard", "/assets/console/views/keys.js"]))
        #expect(seen.contains("/needletail.js"))
        #expect(try client.request("POST", "/client").status == 405)
        #expect(try client.request("GET", "/assets/none").status == 404)
    }

    @Test func `only the user of a node in local mode sees the landing page`() throws {
        let local = try Server.start()
        let production = try Server.start(environment: ["ADMIN_PASSWORD=a long password"])
        defer { withExtendedLifetime((local, production)) {} }
        let signIn = try production.connect().request("GET", "/login").text

        #expect(try local.connect().request("GET", "/").text.contains("landing.js"))
        let proxied = try local.connect().request("GET", "/", "X-Forwarded-For: 203.0.113.7\r\n")
        #expect(proxied.text == signIn)
        #expect(try production.connect().request("GET", "/").text == signIn)
    }

    /// What a page or script loads, or leads to.
    private func references(in text: String, at target: String) -> [String] {
        let isScript = target.hasSuffix(".js")
        guard isScript || text.hasPrefix("<!doctype") else { return [] }
        let pattern = isScript ? #/(?m)^import .* from '([^']+)'/# : #/(?:href|src)="([^"#]+)/#
        return text.matches(of: pattern).map { match in
            guard match.1.hasPrefix(".") else { return String(match.1) }
            let folder = target.split(separator: "/").dropLast(match.1.hasPrefix("../") ? 2 : 1)
            let rest = match.1.split(separator: "/").dropFirst()
            return "/" + (Array(folder) + Array(rest)).joined(separator: "/")
        }
    }
}
