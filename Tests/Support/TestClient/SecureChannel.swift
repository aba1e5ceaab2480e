import COpenSSL
import Glibc

/// TLS between a `Client` and its socket, by OpenSSL's own client side.
///
/// With `NEEDLETAIL_VIA=tls` every client of the tests has one, so that all of them run over TLS.
final class SecureChannel {
    /// The certificate that servers under test get in that case.
    static let isUsedByAll = getenv("NEEDLETAIL_VIA").map { String(cString: $0) } == "tls"

    /// OpenSSL writes to a socket without MSG_NOSIGNAL, and servers under test hang up. Children start with
    /// the signal's default.
    private static let ignoresBrokenPipes: Void = { signal(SIGPIPE, SIG_IGN) }()

    /// One for all connections, because it takes longer to make than a handshake.
    nonisolated(unsafe) private static let context = SSL_CTX_new(TLS_client_method())

    private let handle: OpaquePointer
    private var lock = pthread_mutex_t()

    /// Shakes hands on a connected socket, which does not block afterwards.
    init(
        _ fd: Int32, version: Int32? = nil, applications: [String] = []
    ) throws(ClientError) {
        Self.ignoresBrokenPipes
        handle = SSL_new(Self.context)
        if let version {
            SSL_ctrl(handle, SSL_CTRL_SET_MIN_PROTO_VERSION, Int(version), nil)
            SSL_ctrl(handle, SSL_CTRL_SET_MAX_PROTO_VERSION, Int(version), nil)
        }
        // A server that is killed says no goodbye.
        SSL_set_options(handle, 1 << 7)
        SSL_ctrl(
            handle, SSL_CTRL_MODE,
            Int(SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER), nil)
        if !applications.isEmpty {
            let names = applications.flatMap { [UInt8($0.utf8.count)] + Array($0.utf8) }
            SSL_set_alpn_protos(handle, names, UInt32(names.count))
        }
        pthread_mutex_init(&lock, nil)
        var timeout = timeval(tv_sec: waitMsMax / 1000, tv_usec: 0)
        setsockopt(fd, SOL_SOCKET, SO_RCVTIMEO, &timeout, socklen_t(MemoryLayout<timeval>.size))
        SSL_set_fd(handle, fd)
        ERR_clear_error()
        errno = 0
        let outcome = SSL_connect(handle)
        guard outcome == 1 else {
            let code = errno
            let reason = ERR_reason_error_string(ERR_peek_error()).map { String(cString: $0) }
            if code == ECONNRESET { throw .reset() }
            throw .malformed("handshake: \(reason ?? "ended, errno \(code)")")
        }
        _ = fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK)
    }

    deinit {
        SSL_free(handle)
        pthread_mutex_destroy(&lock)
    }

    var version: String { String(cString: SSL_get_version(handle)) }

    /// Decrypted bytes that wait for their reader, while the socket is silent.
    var hasPending: Bool { locked { SSL_has_pending(handle) == 1 } }

    /// As send(2) and recv(2) on a socket that does not block.
    func send(_ bytes: UnsafeRawBufferPointer) -> Int {
        let count = locked {
            outcome(SSL_write(handle, bytes.baseAddress, Int32(clamping: bytes.count)))
        }
        guard count == 0, !bytes.isEmpty else { return count }
        errno = EPIPE
        return -1
    }

    func receive(_ buffer: UnsafeMutableRawBufferPointer) -> Int {
        locked { outcome(SSL_read(handle, buffer.baseAddress, Int32(clamping: buffer.count))) }
    }

    func finishSending() { locked { _ = SSL_shutdown(handle) } }

    private func outcome(_ count: Int32) -> Int {
        if count > 0 { return Int(count) }
        let system = errno
        switch SSL_get_error(handle, count) {
        case SSL_ERROR_ZERO_RETURN: return 0
        case SSL_ERROR_WANT_READ, SSL_ERROR_WANT_WRITE: errno = EAGAIN
        case SSL_ERROR_SYSCALL: errno = system == 0 ? ECONNRESET : system
        default: errno = EPROTO
        }
        return -1
    }

    private func locked<Outcome>(_ body: () -> Outcome) -> Outcome {
        pthread_mutex_lock(&lock)
        defer { pthread_mutex_unlock(&lock) }
        ERR_clear_error()
        errno = 0
        return body()
    }
}
