import Glibc
import Machine
public import Options
import TLS

/// `needletail cert`: writes the files of a private certificate authority and a certificate for
/// this machine.
public enum CertCommand {
    /// Prints what was made and how to use it.
    public static func run(_ request: CertRequest, p12Password: String) throws -> Int32 {
        let directory = request.directory
        if unsafe mkdir(directory, 0o700) != 0, errno != EEXIST {
            throw SystemError(
                "create \(directory)", errno, hint: "give --out a path that this user may write to")
        }
        let nowS = Int64(time(nil))
        let authority = try openAuthority(directory, nowS: nowS)
        var names = request.names
        for own in ["localhost", hostName, "127.0.0.1", "::1"]
        where !own.isEmpty && !names.contains(own) {
            names.append(own)
        }
        let made = try authority.issueCertificate(
            names: names, nowS: nowS, serial: UInt64.random(in: 1...UInt64.max / 2))
        // The key first: a running node reads both when the certificate changes.
        try writeFile(made.key, named: "key.pem", in: directory, mode: 0o600)
        try writeFile(made.certificate, named: "cert.pem", in: directory, mode: 0o644)
        var flags = "--tls-cert \(directory)/cert.pem --tls-key \(directory)/key.pem"
        if request.withP12 {
            let identity = try TLSIdentity.fromPEM(certificates: made.certificate, key: made.key)
            try writeFile(
                identity.exportPKCS12(password: p12Password, name: "needletail"), named: "cert.p12",
                in: directory, mode: 0o600)
            flags = "--tls-p12 \(directory)/cert.p12"
        }
        print(
            """
            A certificate for \(names.joined(separator: ", "))
            is in \(directory), valid for \(LocalAuthority.certificateDays) days. Run this again for another.

            start     needletail \(flags)
            curl      curl --cacert \(directory)/ca.pem https://localhost:6660/health
            redis     redis-cli --tls --cacert \(directory)/ca.pem -p 6660 ping

            To trust the certificate authority on this machine, run once:
              Debian, Ubuntu   sudo cp \(directory)/ca.pem /usr/local/share/ca-certificates/needletail.crt
                               sudo update-ca-certificates
              macOS            sudo security add-trusted-cert -d -k /Library/Keychains/System.keychain \(directory)/ca.pem
              Chrome on Linux  certutil -d sql:$HOME/.pki/nssdb -A -t C,, -n needletail -i \(directory)/ca.pem
              Firefox          Settings, Certificates, View, Authorities, Import: \(directory)/ca.pem
            Keep \(directory)/ca-key.pem secret: anyone who has it can sign for any site.
            """)
        return 0
    }

    /// Reuses the existing authority, so that clients need not trust a new one.
    private static func openAuthority(
        _ directory: String, nowS: Int64
    ) throws -> LocalAuthority {
        if let old = try? FileBytes.read(directory + "/ca.pem"),
            let oldKey = try? FileBytes.read(directory + "/ca-key.pem")
        {
            return try LocalAuthority(certificate: old, key: oldKey)
        }
        let name = hostName.isEmpty ? "Needletail" : "Needletail on \(hostName)"
        let made = LocalAuthority.make(
            name: name, nowS: nowS, serial: UInt64.random(in: 1...UInt64.max / 2))
        try writeFile(made.keyPEM, named: "ca-key.pem", in: directory, mode: 0o600)
        try writeFile(made.certificatePEM, named: "ca.pem", in: directory, mode: 0o644)
        return made
    }

    private static var hostName: String {
        var name = [CChar](repeating: 0, count: 256)
        guard unsafe gethostname(&name, name.count - 1) == 0 else { return "" }
        let text = String(
            decoding: name.prefix { $0 != 0 }.map { UInt8(bitPattern: $0) }, as: UTF8.self)
        return text == "localhost" ? "" : text
    }

    private static func writeFile(
        _ bytes: [UInt8], named name: String, in directory: String, mode: mode_t
    )
        throws
    {
        let hint = "give --out a directory that this user may write to"
        try FileBytes.replace(directory + "/" + name, with: bytes, mode: mode, hint: hint)
    }
}
