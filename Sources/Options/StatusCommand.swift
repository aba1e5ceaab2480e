/// Parses the arguments of `status`.
enum StatusCommand {
    static let usage = "needletail status [URL]"

    static let help = """
        Usage: \(usage)

        Asks a running node whether all is well, and prints five lines.
        Exits 0 when it is, 1 when it is not, 2 when no node answers, 64 when asked wrongly.

          needletail status https://db.example.com:6660

        Without URL it asks NEEDLETAIL_OPERATIONS, or else NEEDLETAIL_LISTEN, or else 127.0.0.1:6660.
        SSL_CERT_FILE names your own certificate authority.

        """

    static func read(
        _ words: [String], environment: (String) -> String?
    ) throws(OptionsError) -> Invocation {
        let inherited = ["NEEDLETAIL_OPERATIONS", "NEEDLETAIL_LISTEN"].compactMap(environment)
        let word = words.first ?? inherited.first { !$0.isEmpty } ?? "\(Address.portDefault)"
        // The word is not repeated in the error, because it may hold a password.
        guard words.count <= 1, let address = Address(url: word) ?? Address(word) else {
            throw OptionsError(
                "status: takes one URL with a host and a port only, as in http://127.0.0.1:6660")
        }
        return .status(address, isSecure: word.hasPrefix("https://"))
    }
}
