internal import COpenSSL
internal import Glibc

/// TLS over the socket of a link whose engine is on another machine. The server's certificate has
/// to name the host that we connect to, and an authority that this machine trusts has to have
/// signed it.
///
/// It is safe because it owns OpenSSL's session, and keeps no pointer to a caller's bytes.
@safe public final class EngineTLS {
    public enum Outcome {
        case moved(Int)
        /// The call must wait until the socket is readable (if toRead is true) or writable.
        case waits(toRead: Bool)
        case closed(reason: String)
    }

    private let handle: OpaquePointer
    /// What errors call the other side.
    private let peer: String

    /// The caller keeps ownership of the socket. Without `verifies`, any certificate is accepted.
    public init?(_ socket: Int32, host: String, peer: String = "NATS server", verifies: Bool = true)
    {
        self.peer = peer
        ERR_clear_error()
        guard let context = unsafe SSL_CTX_new(TLS_client_method()) else { return nil }
        // The session keeps its own reference to the context.
        defer { unsafe SSL_CTX_free(context) }
        unsafe SSL_CTX_ctrl(context, SSL_CTRL_SET_MIN_PROTO_VERSION, Int(TLS1_2_VERSION), nil)
        // SSL_CERT_FILE and SSL_CERT_DIR override the machine's trusted authorities.
        unsafe SSL_CTX_set_default_verify_paths(context)
        unsafe SSL_CTX_set_verify(context, verifies ? SSL_VERIFY_PEER : SSL_VERIFY_NONE, nil)
        guard let handle = unsafe SSL_new(context) else { return nil }
        unsafe self.handle = handle
        // The buffer may move before a write is retried, and partial writes are allowed.
        let modes = SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER | SSL_MODE_ENABLE_PARTIAL_WRITE
        unsafe SSL_ctrl(handle, SSL_CTRL_MODE, Int(modes), nil)
        let isAddress =
            unsafe X509_VERIFY_PARAM_set1_ip_asc(SSL_get0_param(handle), host) == 1
        ERR_clear_error()
        if !isAddress {
            unsafe SSL_set1_host(handle, host)
            _ = unsafe host.withCString {
                unsafe SSL_ctrl(
                    handle, SSL_CTRL_SET_TLSEXT_HOSTNAME, Int(TLSEXT_NAMETYPE_host_name),
                    UnsafeMutableRawPointer(mutating: $0))
            }
        }
        unsafe SSL_set_fd(handle, socket)
        unsafe SSL_set_connect_state(handle)
    }

    deinit { unsafe SSL_free(handle) }

    public func read(into buffer: UnsafeMutableRawPointer, count: Int) -> Outcome {
        ERR_clear_error()
        return outcome(ofResult: unsafe SSL_read(handle, buffer, Int32(clamping: count)))
    }

    public func write(_ bytes: UnsafeRawPointer, count: Int) -> Outcome {
        ERR_clear_error()
        return outcome(ofResult: unsafe SSL_write(handle, bytes, Int32(clamping: count)))
    }

    private func outcome(ofResult result: Int32) -> Outcome {
        if result > 0 { return .moved(Int(result)) }
        switch unsafe SSL_get_error(handle, result) {
        case SSL_ERROR_WANT_READ: return .waits(toRead: true)
        case SSL_ERROR_WANT_WRITE: return .waits(toRead: false)
        case SSL_ERROR_ZERO_RETURN: return .closed(reason: "the \(peer) closed the connection")
        default:
            let refusal = unsafe SSL_get_verify_result(handle)
            if refusal != Int(X509_V_OK), unsafe SSL_get_verify_mode(handle) != SSL_VERIFY_NONE {
                let reason = unsafe String(cString: X509_verify_cert_error_string(refusal))
                return .closed(reason: "the \(peer)'s certificate is refused: \(reason)")
            }
            guard let reason = unsafe ERR_reason_error_string(ERR_get_error()) else {
                return .closed(reason: "the secure connection was interrupted")
            }
            let text = unsafe String(cString: reason)
            return .closed(reason: "no secure connection: \(text)")
        }
    }
}
