/// `needletail cert [NAME…] [--out DIR] [--p12]`.
public struct CertRequest: Sendable, Equatable {
    /// Hosts and addresses besides this machine's own.
    public var names: [String] = []
    public var directory = "tls"
    /// Whether to also write a PKCS#12 file.
    public var withP12 = false
}

/// Parses the arguments of `cert`.
enum CertCommand {
    static let usage = "needletail cert [NAME…] [--out DIR] [--p12]"

    static let help = """
        Usage: \(usage)

        Creates a TLS certificate for this machine and for each NAME (a host name or IP address),
        signed by a local certificate authority (CA). The first run creates the CA, and later runs
        reuse it, so clients need to trust it only once.

          --out DIR                         The output directory. Default: tls.
          --p12                             Also writes cert.p12, encrypted with TLS_P12_PASSWORD.

        """

    static func read(_ words: [String]) throws(OptionsError) -> Invocation {
        var request = CertRequest()
        var scanner = ArgumentScanner(words)
        while let argument = scanner.next() {
            let word = argument.text
            if word == "--p12" {
                request.withP12 = true
            } else if argument.name == "--out" {
                guard let value = scanner.valueUnlessFlag(of: argument), !value.isEmpty else {
                    throw OptionsError("cert: --out needs a value: the path of a directory")
                }
                request.directory = value
            } else if argument.isFlag {
                throw OptionsError(
                    "cert: \(ValueText.quoted(word)): no such flag; usage: \(usage)")
            } else if isName(word) {
                request.names.append(word)
            } else {
                throw OptionsError(
                    "cert: \(ValueText.quoted(word)): not a host name or IP address; give it "
                        + "without https:// and without a port")
            }
        }
        return .cert(request)
    }

    /// Checks only for the characters of host names and IP addresses. Addresses are validated when
    /// the certificate is created.
    private static func isName(_ word: String) -> Bool {
        let colons = word.utf8.count { $0 == UInt8(ascii: ":") }
        return (1...253).contains(word.utf8.count) && colons != 1
            && word.utf8.allSatisfy {
                switch $0 {
                case 0x30...0x39, 0x41...0x5A, 0x61...0x7A, 0x2E, 0x2D, 0x5F, 0x3A, 0x2A: true
                default: false
                }
            }
    }
}
