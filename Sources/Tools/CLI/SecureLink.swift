import COpenSSL
import Glibc

/// A TLS client on top of a `Link`.
@safe final class SecureLink {
    private let handle: OpaquePointer
    private let context: OpaquePointer

    private init(handle: OpaquePointer, context: OpaquePointer) {
        unsafe self.handle = unsafe handle
        unsafe self.context = unsafe context
    }

    deinit {
        unsafe SSL_free(handle)
        unsafe SSL_CTX_free(context)
    }

    /// Performs the TLS handshake, or returns the error. Certificates are checked against the
    /// system's authorities.
    static func open(
        _ fd: Int32, host: String, checksNames: Bool
    ) -> Result<SecureLink, LinkFailure> {
        guard let context = unsafe SSL_CTX_new(TLS_client_method()),
            let handle = unsafe SSL_new(context)
        else {
            return .failure(LinkFailure("OpenSSL cannot be initialized"))
        }
        let link = unsafe SecureLink(handle: handle, context: context)
        if checksNames {
            // A statically linked OpenSSL searches its build-time paths, so add the distributions'
            // CA bundle.
            unsafe SSL_CTX_set_default_verify_paths(context)
            unsafe SSL_CTX_load_verify_locations(context, "/etc/ssl/certs/ca-certificates.crt", nil)
            unsafe SSL_set_verify(handle, SSL_VERIFY_PEER, nil)
            unsafe SSL_set1_host(handle, host)
        }
        let name = Array(host.utf8CString)
        unsafe name.withUnsafeBufferPointer {
            _ = unsafe SSL_ctrl(
                handle, SSL_CTRL_SET_TLSEXT_HOSTNAME, Int(TLSEXT_NAMETYPE_host_name),
                UnsafeMutableRawPointer(mutating: $0.baseAddress))
        }
        let offered: [UInt8] = [8] + Array("http/1.1".utf8)
        unsafe SSL_set_alpn_protos(handle, offered, UInt32(offered.count))
        unsafe SSL_set_fd(handle, fd)
        ERR_clear_error()
        guard unsafe SSL_connect(handle) == 1 else {
            let verdict = unsafe SSL_get_verify_result(handle)
            if checksNames, verdict != Int(X509_V_OK) {
                let why = unsafe String(cString: X509_verify_cert_error_string(verdict))
                return .failure(
                    LinkFailure(
                        "the certificate is not trusted: \(why); --insecure skips this check"))
            }
            let reason = unsafe ERR_reason_error_string(ERR_peek_error()).map {
                unsafe String(cString: $0)
            }
            return .failure(LinkFailure("no TLS: \(reason ?? "the connection was closed")"))
        }
        return .success(link)
    }

    /// Whether decrypted bytes are buffered. The socket may then not be readable.
    var hasPending: Bool { unsafe SSL_pending(handle) > 0 }

    func send(_ bytes: [UInt8]) -> Bool {
        unsafe bytes.isEmpty
            || SSL_write(handle, bytes, Int32(clamping: bytes.count)) == bytes.count
    }

    /// Returns no bytes if the peer has closed the connection.
    func receive() -> [UInt8] {
        var piece = [UInt8](repeating: 0, count: 1 << 14)
        let count = unsafe SSL_read(handle, &piece, Int32(piece.count))
        return Array(piece.prefix(Int(max(0, count))))
    }
}
