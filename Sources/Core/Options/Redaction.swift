/// Takes the secrets out of what somebody has typed, before one of the three programs repeats it.
///
/// Errors end up in terminals, journals and the logs of CI. A secret is recognised by its place or
/// its form, so a bare word in a wrong position is still repeated.
public enum Redaction {
    /// A password may be glued to these flags, as in `--passhunter2`.
    private static let passwordFlags = ["--password", "--pass"]
    /// How API keys and JWTs begin.
    private static let tokenStarts = ["ntl_", "eyJ"]
    /// The logins with which errors show the form of a URL.
    private static let examples = ["user:password", "[user:password"]

    /// One argument, or the value of one variable.
    public static func argument(_ text: String) -> String {
        if let start = tokenStarts.first(where: text.hasPrefix) { return start + "…" }
        if let name = flagName(in: text) {
            let rest = text.dropFirst(name.count)
            return name + (rest.isEmpty ? "" : rest.hasPrefix("=") ? "=…" : "…")
        }
        return withoutValue(withoutLogin(text))
    }

    /// A whole message. It may name a path or a host that is really a URL with a secret, or a token.
    public static func message(_ text: String) -> String {
        text.split(separator: " ", omittingEmptySubsequences: false)
            .map { withoutSecret(word: String($0)) }.joined(separator: " ")
    }

    /// Whether the text is a token, a URL with a login or a query, or a flag or variable that gives
    /// a password.
    public static func mayHoldPassword(_ text: String) -> Bool {
        if text.hasPrefix("-a") || passwordFlags.contains(where: text.hasPrefix) { return true }
        let name = text.prefix { $0 != "=" }.uppercased()
        if text.contains("="), ["PASSWORD", "SECRET"].contains(where: name.hasSuffix) {
            return true
        }
        return message(text) != text
    }

    private static func withoutSecret(word: String) -> String {
        let quotes = word.prefix { "\"'".contains($0) }
        if let start = tokenStarts.first(where: word.dropFirst(quotes.count).hasPrefix) {
            return quotes + start + "…" + quotes
        }
        guard schemeEnd(in: word) != nil else { return word }
        let url = withoutLogin(word)
        return url.firstIndex(of: "?").map { url[...$0] + "…" + quotes } ?? url
    }

    /// The `-a` of `-apassword`, or the `--name` of `--name=value`.
    private static func flagName(in text: String) -> String? {
        guard text.hasPrefix("-"), text.drop(while: { $0 == "-" }).first?.isLetter == true else {
            return nil
        }
        guard text.hasPrefix("--") else { return String(text.prefix(2)) }
        return passwordFlags.first(where: text.hasPrefix)
            ?? String(text.prefix { $0.isLetter || $0.isNumber || $0 == "-" || $0 == "_" })
    }

    /// Drops a URL's query, and what follows the name in `JWT_SECRET=value` and `Header: value`.
    private static func withoutValue(_ text: String) -> String {
        let end = text.indices.first { "=?".contains(text[$0]) || text[$0...].hasPrefix(": ") }
        return end.map { text[...$0] + "…" } ?? text
    }

    /// Drops the login of `scheme://user:password@host` and `user:password@host`.
    private static func withoutLogin(_ text: String) -> String {
        let start = schemeEnd(in: text) ?? text.startIndex
        guard let at = text[start...].lastIndex(of: "@"), !text.hasPrefix("mailto:") else {
            return text
        }
        let login = text[start..<at]
        // People forget to escape a password's slash. But https://host/@name has no login.
        let isLogin = login.contains(":") || start != text.startIndex && !login.contains("/")
        guard isLogin, !examples.contains(login.lowercased()) else { return text }
        // The @ may be part of a secret in the query.
        return text[..<start] + "…" + (login.contains("?") ? "" : text[at...])
    }

    private static func schemeEnd(in text: String) -> String.Index? {
        text.indices.first { text[$0...].hasPrefix("://") }.map { text.index($0, offsetBy: 3) }
    }
}
