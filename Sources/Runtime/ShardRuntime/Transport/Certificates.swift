import Glibc
package import Machine
package import Options
import TLS

/// The node's certificate and the other state that TLS connections share, kept up to date.
///
/// Programs such as certbot renew certificates every few weeks, and the node should need no manual
/// step then. So the main thread checks the files every few seconds, and on SIGHUP. New connections
/// get the new certificate; open ones keep the old. An unusable file is logged and ignored.
package final class Certificates: Sendable {
    /// How often the certificate files are checked for changes.
    package static let checkMs: UInt64 = 10_000
    /// How often the ticket key is replaced. A ticket is valid for at most two such periods.
    private static let ticketKeyS: Int64 = 12 * 3600
    /// Programs such as certbot renew when a third of the life is left. At a fifth they have failed.
    private static let warningDivisor: Int64 = 5

    private struct State {
        var context: TLSContext
        var tickets: TicketKeys
        var ticketsRenewedS: Int64
        var loaded: LoadedCertificate
        var files: [FileState]
    }

    /// Requests on plain connections are redirected to TLS or refused.
    let isRequired: Bool
    private let source: CertificateSource
    private let log: Logger
    private let state: Guarded<State>

    /// The TLS context for new connections.
    var context: TLSContext { state.withLock { $0.context } }

    /// When the certificate expires, in seconds since 1970.
    var endsS: Int64 { state.withLock { $0.loaded.identity.notAfterS } }

    /// nil: no certificate was given.
    package static func open(_ configuration: Configuration, log: Logger) throws(CertificateFailure)
        -> Certificates?
    {
        guard let source = CertificateSource(configuration) else { return nil }
        return try Certificates(source, isRequired: configuration.requiresTLS, log: log)
    }

    private init(_ source: CertificateSource, isRequired: Bool, log: Logger)
        throws(CertificateFailure)
    {
        self.source = source
        self.isRequired = isRequired
        self.log = log
        let tickets = TicketKeys(random: Randomness.bytes(TicketKeys.randomBytesCount))
        let files = source.fileStates()
        let loaded = try source.load()
        let context = try loaded.makeContext(tickets: tickets)
        let endsS = loaded.identity.notAfterS
        let nowS = Int64(time(nil))
        state = Guarded(
            State(
                context: context, tickets: tickets, ticketsRenewedS: nowS, loaded: loaded,
                files: files))
        log.info(
            "speaks TLS", ("certificate", source.name), ("days_left", Int((endsS - nowS) / 86_400)))
        warnIfExpiring(nowS: nowS)
    }

    /// Replaces an old ticket key, and loads files that have changed. With `isForced` the files are
    /// loaded in any case.
    package func refresh(isForced: Bool = false, nowS: Int64 = Int64(time(nil))) {
        renewTicketKey(nowS: nowS)
        let files = source.fileStates()
        if isForced || files != state.withLock({ $0.files }) { reload(files, nowS: nowS) }
        warnIfExpiring(nowS: nowS)
    }

    /// Reads no file, so it also works while the files are unusable.
    private func renewTicketKey(nowS: Int64) {
        let before = state.withLock { $0 }
        guard nowS - before.ticketsRenewedS >= Self.ticketKeyS else { return }
        let tickets = before.tickets.rotated(random: Randomness.bytes(TicketKeys.randomBytesCount))
        guard let context = try? before.loaded.makeContext(tickets: tickets) else { return }
        state.withLock {
            $0.context = context
            $0.tickets = tickets
            $0.ticketsRenewedS = nowS
        }
    }

    private func reload(_ files: [FileState], nowS: Int64) {
        do throws(CertificateFailure) {
            let loaded = try source.load()
            let context = try loaded.makeContext(tickets: state.withLock { $0.tickets })
            state.withLock {
                $0.context = context
                $0.loaded = loaded
                $0.files = files
            }
            let days = Int((loaded.identity.notAfterS - nowS) / 86_400)
            log.info("certificate loaded", ("certificate", source.name), ("days_left", days))
        } catch {
            // While the two files are being replaced, the key may not match the certificate. The
            // next check sees that the second file has changed as well.
            state.withLock { $0.files = files }
            log.error(
                "certificate not loaded", ("error", "\(error)"),
                ("hint", "the node keeps using the current certificate"))
        }
    }

    private func warnIfExpiring(nowS: Int64) {
        let (beginsS, endsS) = state.withLock {
            ($0.loaded.identity.notBeforeS, $0.loaded.identity.notAfterS)
        }
        let leftS = endsS - nowS
        guard leftS <= 0 || leftS < (endsS - beginsS) / Self.warningDivisor else {
            return problems.clear(.certificateExpiring)
        }
        let left = leftS < 2 * 86_400 ? "\(leftS / 3600) h" : "\(leftS / 86_400) days"
        problems.raise(
            .certificateExpiring,
            leftS > 0 ? "The certificate expires in \(left)." : "The certificate has expired.")
    }
}

/// Why the node has no TLS: the option, and what is wrong with its file.
package struct CertificateFailure: Error, CustomStringConvertible {
    package let description: String
}

/// The last valid contents of the certificate, key and client CA files.
private struct LoadedCertificate {
    let identity: TLSIdentity
    let clientAuthorities: [UInt8]?

    func makeContext(tickets: TicketKeys) throws(CertificateFailure) -> TLSContext {
        do throws(TLSFailure) {
            return try TLSContext(identity, tickets: tickets, clientAuthorities: clientAuthorities)
        } catch {
            throw CertificateFailure(description: "TLS: \(error)")
        }
    }
}

/// The metadata that shows whether a file was written or replaced, or its permissions changed.
private struct FileState: Equatable {
    var device: UInt = 0
    var node: UInt = 0
    var size = 0
    var seconds = 0
    var nanoseconds = 0

    /// Follows symbolic links, which certbot uses.
    init(_ path: String) {
        var status = stat()
        guard unsafe stat(path, &status) == 0 else { return }
        device = UInt(status.st_dev)
        node = UInt(status.st_ino)
        size = Int(status.st_size)
        seconds = status.st_ctim.tv_sec
        nanoseconds = status.st_ctim.tv_nsec
    }
}

/// Where the certificate comes from.
private struct CertificateSource: Sendable {
    private enum Form: Sendable {
        case pem(certificate: String, key: String)
        case pkcs12(String, password: String)
    }

    private let form: Form
    private let clientAuthorities: String?

    init?(_ configuration: Configuration) {
        if let file = configuration.tlsPKCS12 {
            let password = configuration.tlsPKCS12Password?.exposed ?? ""
            form = .pkcs12(file, password: password)
        } else if let certificate = configuration.tlsCertificate, let key = configuration.tlsKey {
            form = .pem(certificate: certificate, key: key)
        } else {
            return nil
        }
        clientAuthorities = configuration.tlsClientCA
    }

    var name: String {
        switch form {
        case .pem(let certificate, _): certificate
        case .pkcs12(let file, _): file
        }
    }

    func fileStates() -> [FileState] {
        var paths: [String]
        switch form {
        case .pem(let certificate, let key): paths = [certificate, key]
        case .pkcs12(let file, _): paths = [file]
        }
        if let clientAuthorities { paths.append(clientAuthorities) }
        return paths.map { FileState($0) }
    }

    func load() throws(CertificateFailure) -> LoadedCertificate {
        let identity: TLSIdentity
        switch form {
        case .pem(let certificate, let key):
            let chain = try readFile(certificate, option: "--tls-cert")
            let secret = try readFile(key, option: "--tls-key")
            identity = try withErrorContext(option: "--tls-cert \(certificate)") {
                () throws(TLSFailure) in
                try TLSIdentity.fromPEM(certificates: chain, key: secret)
            }
        case .pkcs12(let file, let password):
            let bytes = try readFile(file, option: "--tls-p12")
            identity = try withErrorContext(option: "--tls-p12 \(file)") { () throws(TLSFailure) in
                try TLSIdentity.fromPKCS12(bytes, password: password)
            }
        }
        var authorities: [UInt8]?
        if let clientAuthorities {
            authorities = try readFile(clientAuthorities, option: "--tls-client-ca")
        }
        return LoadedCertificate(identity: identity, clientAuthorities: authorities)
    }

    private func readFile(_ path: String, option: String) throws(CertificateFailure) -> [UInt8] {
        do throws(SystemError) {
            let bytesMax = 1 << 20
            let bytes = try FileBytes.read(
                path, bytesMax: bytesMax + 1, hint: "the node's user must be allowed to read it")
            if bytes.count <= bytesMax { return bytes }
            throw SystemError("read \(path)", EFBIG, hint: "this is not a certificate or key")
        } catch {
            throw CertificateFailure(description: "\(option): \(error)")
        }
    }

    private func withErrorContext<Result>(
        option: String, _ make: () throws(TLSFailure) -> Result
    ) throws(CertificateFailure) -> Result {
        do throws(TLSFailure) {
            return try make()
        } catch {
            throw CertificateFailure(description: "\(option): \(error)")
        }
    }
}
