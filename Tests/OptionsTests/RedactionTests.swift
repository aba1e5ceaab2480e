import Options
import Testing

@Suite("Secrets in arguments") struct RedactionTests {
    @Test(arguments: [
        ("-apw", "-a…"), ("--passpw", "--pass…"), ("--key=pw", "--key=…"), ("--key pw", "--key…"),
        ("redis://u:pw@h:1/0", "redis://…@h:1/0"), ("redis://pw@h", "redis://…@h"),
        ("redis://u:p/w@=x@h", "redis://…@h"), ("u:pw@h", "…@h"), ("ntl_pw", "ntl_…"),
        ("http://h/x?token=pw", "http://h/x?…"), ("http://h/x?pw", "http://h/x?…"),
        ("http://h:1/?token=p@w", "http://…"),
        ("JWT_SECRET=pw", "JWT_SECRET=…"), ("Authorization: Bearer pw", "Authorization:…"),
    ])
    func `a secret is left out`(_ text: String, _ shown: String) {
        #expect(Redaction.argument(text) == shown)
    }

    @Test(arguments: [
        ("no host \"ntl_pw\" here", "no host \"ntl_…\" here"), ("eyJpw is bad", "eyJ… is bad"),
        ("open http://u:pw@h/x?key=pw failed", "open http://…@h/x?… failed"),
    ])
    func `a message repeats no token and no query`(_ text: String, _ shown: String) {
        #expect(Redaction.message(text) == shown)
    }

    @Test(arguments: [
        "ntl_pw", "eyJpw", "https://h/k?key=pw", "ADMIN_PASSWORD=pw", "JWT_SECRET=pw",
    ])
    func `a token, a query or a variable may hold a password`(_ text: String) {
        #expect(Redaction.mayHoldPassword(text))
    }

    @Test(arguments: [
        "", "-", "--", "-15", "-x", "--shard", "[::1]:6660", "http://h:1/a", "mailto:a@b.example",
        "https://social.example/@ada", "/var/lib/node@2", "postgres://USER:PASSWORD@HOST",
    ])
    func `other text stays`(_ text: String) {
        #expect(Redaction.argument(text) == text && Redaction.message(text) == text)
    }
}
