import Glibc
import Machine
public import Options
import TLS

/// `needletail cert`: writes the files of a private certificate authority and a certificate for
/// this machine.
public enum CertCommand {
    /// Prints what was made and how to use it. The result is the process's exit status.
    public static func make(_ request: CertRequest, p12Password: String) -> Int32 {
        do {
            try write(request, p12Password: p12Password)
            return 0
        } catch {
            Node.complain("\(error)")
            return 1
        }
    }

    private static func write(_ request: CertRequest, p12Password: String) throws {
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
        let made = try authority.certify(
            names: names, nowS: nowS, serial: UInt64.random(in: 1...UInt64.max / 2))
        // The key first: a running node reads both when the certificate changes.
        try put(made.key, directory + "/key.pem", mode: 0o600)
        try put(made.certificate, directory + "/cert.pem", mode: 0o644)
        var flags = "--tls-cert \(directory)/cert.pem --tls-key \(directory)/key.pem"
        if request.withP12 {
            let identity = try TLSIdentity.pem(certificates: made.certificate, key: made.key)
            try put(
                identity.pkcs12(password: p12Password, name: "needletail"), directory + "/cert.p12",
                mode: 0o600)
            flags = "--tls-p12 \(directory)/cert.p12"
        }
        print(
            """
            A certificate for \(names.joined(separator: ", "))
            is in \(directory), good for \(LocalAuthority.certificateDays) days. Run this again for another.

            start     needletail \(flags)
            curl      curl --cacert \(directory)/ca.pem https://localhost:6660/health
            redis     redis-cli --tls --cacert \(directory)/ca.pem -p 6660 ping

            Let this machine trust the authority, once:
              Debian, Ubuntu   sudo cp \(directory)/ca.pem /usr/local/share/ca-certificates/needletail.crt
                               sudo update-ca-certificates
              macOS            sudo security add-trusted-cert -d -k /Library/Keychains/System.keychain \(directory)/ca.pem
              Chrome on Linux  certutil -d sql:$HOME/.pki/nssdb -A -t C,, -n needletail -i \(directory)/ca.pem
              Firefox          Settings, Certificates, View, Authorities, Import: \(directory)/ca.pem
            Keep \(directory)/ca-key.pem to yourself: whoever has it can sign for any site.
            """)
    }

    /// Reuses the existing authority, so that clients need not trust a new one.
    private static func openAuthority(
        _ directory: String, nowS: Int64
    ) throws -> LocalAuthority {
        let certificate = directory + "/ca.pem"
        let key = directory + "/ca-key.pem"
        if let old = try? SmallFile.read(certificate), let oldKey = try? SmallFile.read(key) {
            return try LocalAuthority(certificate: old, key: oldKey)
        }
        let name = hostName.isEmpty ? "Needletail" : "Needletail on \(hostName)"
        let made = LocalAuthority.make(
            name: name, nowS: nowS, serial: UInt64.random(in: 1...UInt64.max / 2))
        try put(made.keyPEM, key, mode: 0o600)
        try put(made.certificatePEM, certificate, mode: 0o644)
        return made
    }

    private static var hostName: String {
        var name = [CChar](repeating: 0, count: 256)
        guard unsafe gethostname(&name, name.count - 1) == 0 else { return "" }
        let text = String(
            decoding: name.prefix { $0 != 0 }.map { UInt8(bitPattern: $0) }, as: UTF8.self)
        return text == "localhost" ? "" : text
    }

    /// Writes a temporary file and renames it, so that no reader sees a partial file.
    private static func put(_ bytes: [UInt8], _ path: String, mode: mode_t) throws(SystemError) {
        let beside = path + ".new"
        _ = unsafe unlink(beside)
        let fd = unsafe open(beside, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC | O_NOFOLLOW, mode)
        let hint = "give --out a directory that this user may write to"
        guard fd >= 0 else { throw SystemError("create \(beside)", errno, hint: hint) }
        let count = unsafe bytes.withUnsafeBytes {
            unsafe Glibc.write(fd, $0.baseAddress, $0.count)
        }
        let failure = count == bytes.count ? 0 : (count < 0 ? errno : ENOSPC)
        close(fd)
        guard failure == 0 else { throw SystemError("write \(beside)", failure, hint: hint) }
        guard unsafe rename(beside, path) == 0 else {
            throw SystemError("rename \(beside)", errno, hint: hint)
        }
    }
}

/// A file that is read as a whole: a certificate, a key.
enum SmallFile {
    static let bytesMax = 1 << 20

    static func read(_ path: String) throws(SystemError) -> [UInt8] {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else {
            throw SystemError(
                "open \(path)", errno, hint: "the node's user must be allowed to read it")
        }
        defer { close(fd) }
        var bytes: [UInt8] = []
        var part = [UInt8](repeating: 0, count: 16_384)
        while bytes.count <= bytesMax {
            let count = unsafe part.withUnsafeMutableBytes {
                unsafe Glibc.read(fd, $0.baseAddress, $0.count)
            }
            guard count >= 0 else {
                throw SystemError("read \(path)", errno, hint: "check the disk")
            }
            if count == 0 { return bytes }
            bytes += part.prefix(count)
        }
        throw SystemError("read \(path)", EFBIG, hint: "this is no certificate or key")
    }
}
