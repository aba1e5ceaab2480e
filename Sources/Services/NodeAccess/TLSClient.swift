import COpenSSL
import Glibc
import Machine

/// Whom a client trusts, and how it identifies itself.
public struct TLSOptions: Equatable, Sendable {
    public enum Check: Sendable {
        case always, never
        /// For an address from the node's own settings, which don't say what name its certificate
        /// has. A connection that stays on this machine needs no proof, as with plain HTTP on
        /// loopback. So commands also work when the certificate has expired.
        case unlessLocal

        public func applies(to socket: Int32) -> Bool {
            guard self == .unlessLocal else { return self == .always }
            let isLoopback = SocketAddress.peer(of: socket)?.isLoopback == true
            return !isLoopback && !SocketAddress.hasSameHostAtBothEnds(socket)
        }
    }

    public var check: Check
    /// These two replace the machine's authorities.
    public var authorityFile: String?
    public var authorityFolder: String?
    /// The name that is asked for and checked, in place of the host.
    public var serverName: String?
    public var certificateFile: String?
    public var keyFile: String?

    public init(check: Check = .always) { self.check = check }
}

/// Makes the TLS handshakes of one thread with one host. The calls block.
///
/// It is safe because it owns OpenSSL's context, and gives out a session only as a pointer.
@safe public final class TLSClient {
    private static let handshakeTimeoutSeconds = 10

    private let context = unsafe SSL_CTX_new(TLS_client_method())
    private let options: TLSOptions
    private let name: String
    private var hasAuthorities = false

    /// `offer` is the protocol for ALPN.
    public init(_ options: TLSOptions, host: String, offer: String? = nil) {
        self.options = options
        name = options.serverName ?? host
        // Browsers begin with X25519, and the key exchange decides what a server keeps in memory.
        var groups = Array("X25519:P-256:P-384:P-521".utf8CString)
        unsafe SSL_CTX_ctrl(context, SSL_CTRL_SET_GROUPS_LIST, 0, &groups)
        if let offer {
            let list = [UInt8(offer.utf8.count)] + Array(offer.utf8)
            unsafe SSL_CTX_set_alpn_protos(context, list, UInt32(list.count))
        }
    }

    deinit { unsafe SSL_CTX_free(context) }

    /// Returns OpenSSL's session, which the caller frees. The caller also keeps the socket.
    public func handshake(on socket: Int32) throws(AccessFailure) -> OpaquePointer {
        ERR_clear_error()
        let checks = options.check.applies(to: socket)
        if checks, !hasAuthorities { try loadAuthorities() }
        try loadOwnCertificate()
        guard let session = unsafe SSL_new(context) else {
            throw AccessFailure("OpenSSL cannot be initialized")
        }
        unsafe SSL_set_verify(session, checks ? SSL_VERIFY_PEER : SSL_VERIFY_NONE, nil)
        let isAddress = unsafe X509_VERIFY_PARAM_set1_ip_asc(SSL_get0_param(session), name) == 1
        if !isAddress {
            var text = Array(name.utf8CString)
            unsafe SSL_set1_host(session, name)
            unsafe SSL_ctrl(
                session, SSL_CTRL_SET_TLSEXT_HOSTNAME, Int(TLSEXT_NAMETYPE_host_name), &text)
        }
        SocketOption.setTimeout(SO_RCVTIMEO, seconds: Self.handshakeTimeoutSeconds, on: socket)
        unsafe SSL_set_fd(session, socket)
        repeat {
            ERR_clear_error()
            errno = 0
            if unsafe SSL_connect(session) == 1 { return unsafe session }
        } while errno == EINTR
        defer { unsafe SSL_free(session) }
        let verdict = unsafe SSL_get_verify_result(session)
        guard checks, verdict != Int(X509_V_OK) else {
            throw AccessFailure("no TLS: \(Self.lastError ?? "the handshake got no answer")")
        }
        let reason = unsafe String(cString: X509_verify_cert_error_string(verdict))
        throw AccessFailure(
            "the certificate is not trusted: \(reason); --insecure skips this check")
    }

    /// OpenSSL's reason for the failure of this thread's last call.
    public static var lastError: String? {
        unsafe ERR_reason_error_string(ERR_peek_error()).map { unsafe String(cString: $0) }
    }

    private func loadAuthorities() throws(AccessFailure) {
        if let file = options.authorityFile, unsafe SSL_CTX_load_verify_file(context, file) != 1 {
            throw AccessFailure("cannot read a certificate from \(file)")
        }
        if let folder = options.authorityFolder { unsafe SSL_CTX_load_verify_dir(context, folder) }
        if options.authorityFile == nil, options.authorityFolder == nil {
            // SSL_CERT_FILE and SSL_CERT_DIR override the machine's authorities.
            unsafe SSL_CTX_set_default_verify_paths(context)
            if SystemInfo.environment("SSL_CERT_FILE") == nil {
                // A statically linked OpenSSL knows only Debian's paths.
                unsafe SSL_CTX_load_verify_file(context, "/etc/ssl/certs/ca-certificates.crt")
            }
        }
        hasAuthorities = true
    }

    private func loadOwnCertificate() throws(AccessFailure) {
        guard let file = options.certificateFile else { return }
        guard unsafe SSL_CTX_use_certificate_chain_file(context, file) == 1 else {
            throw AccessFailure("cannot read a certificate from \(file)")
        }
        let key = options.keyFile ?? file
        guard unsafe SSL_CTX_use_PrivateKey_file(context, key, SSL_FILETYPE_PEM) == 1 else {
            throw AccessFailure("cannot read the certificate's key from \(key)")
        }
    }
}
