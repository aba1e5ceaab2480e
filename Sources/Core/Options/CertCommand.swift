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

    static func parse(_ arguments: [String]) throws(OptionsError) -> Invocation {
        var request = CertRequest()
        var scanner = ArgumentScanner(arguments)
        while let argument = scanner.next() {
            let text = argument.text
            if text == "--p12" {
                request.withP12 = true
            } else if argument.name == "--out" {
                guard let value = scanner.valueUnlessFlag(of: argument), !value.isEmpty else {
                    throw OptionsError("cert: --out needs a value: the path of a directory")
                }
                request.directory = value
            } else if argument.isFlag {
                throw OptionsError(
                    "cert: \(ValueText.quoted(text)): no such flag; usage: \(usage)")
            } else if isHostOrAddress(text) {
                request.names.append(text)
            } else {
                throw OptionsError(
                    "cert: \(ValueText.quoted(text)): not a host name or IP address; give it "
                        + "without https:// and without a port")
            }
        }
        return .cert(request)
    }

    /// Checks only for the characters of host names and IP addresses. Addresses are validated when
    /// the certificate is created.
    private static func isHostOrAddress(_ text: String) -> Bool {
        let colons = text.utf8.count { $0 == UInt8(ascii: ":") }
        return (1...253).contains(text.utf8.count) && colons != 1
            && text.utf8.allSatisfy {
                switch $0 {
                case 0x30...0x39, 0x41...0x5A, 0x61...0x7A, 0x2E, 0x2D, 0x5F, 0x3A, 0x2A: true
                default: false
                }
            }
    }
}
