/// A certificate for servers under test, made by `needletail cert` once for all tests.
public enum TestCertificate {
    /// The folder with `cert.pem`, `key.pem`, `ca.pem`, `ca-key.pem` and `cert.p12`.
    public static func folder() throws -> String { try made.get() }

    public static func options() throws -> [String] {
        let folder = try folder()
        return ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"]
    }

    private static let made = Result<String, any Error> {
        let folder = try Server.temporaryDirectory()
        let outcome = try Server.run(["cert", "--p12", "--out", folder])
        guard outcome.exit == .code(0) else {
            throw StartError(description: "no certificate: \(outcome.logLines)")
        }
        return folder
    }
}
