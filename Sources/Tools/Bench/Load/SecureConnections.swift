import CMachine
import COpenSSL
import Glibc
import Machine

/// TLS for the connections of one thread. The handshake blocks, as the connect before it
/// does. After it the caller moves the bytes. The server's certificate is not checked.
@safe final class SecureConnections {
    /// The most that one TLS record carries.
    private static let recordBytesMax = 16 * 1024
    private static let handshakeTimeoutSeconds = 5

    private let context = unsafe SSL_CTX_new(TLS_client_method())
    private let sessions: UnsafeMutableBufferPointer<OpaquePointer?>
    private let plain = UnsafeMutablePointer<UInt8>.allocate(capacity: recordBytesMax)

    init(count: Int, isHTTP2: Bool = false) {
        unsafe sessions = .allocate(capacity: count)
        unsafe sessions.initialize(repeating: nil)
        // Browsers begin with X25519, and the key exchange decides what a server keeps in memory.
        var groups = Array("X25519:P-256:P-384".utf8CString)
        unsafe SSL_CTX_ctrl(context, SSL_CTRL_SET_GROUPS_LIST, 0, &groups)
        if isHTTP2 { unsafe SSL_CTX_set_alpn_protos(context, [2] + Array("h2".utf8), 3) }
    }

    deinit {
        for index in unsafe 0..<sessions.count { unsafe SSL_free(sessions[index]) }
        unsafe sessions.deallocate()
        unsafe plain.deallocate()
        unsafe SSL_CTX_free(context)
    }

    /// The room that this many bytes need once they are encrypted.
    static func room(for count: Int) -> Int { count + (count / recordBytesMax + 2) * 64 }

    /// Closes the socket if the handshake fails.
    func shakeHands(_ index: UInt32, fd: Int32) throws(SystemError) {
        unsafe SSL_free(sessions[Int(index)])
        let session = unsafe SSL_new(context)
        unsafe sessions[Int(index)] = unsafe session
        var limit = timeval(tv_sec: Self.handshakeTimeoutSeconds, tv_usec: 0)
        unsafe setsockopt(
            fd, SOL_SOCKET, SO_RCVTIMEO, &limit, socklen_t(MemoryLayout<timeval>.size))
        unsafe SSL_set_fd(session, fd)
        repeat {
            errno = 0
            if unsafe SSL_connect(session) == 1 {
                return unsafe SSL_set_bio(session, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()))
            }
        } while errno == EINTR
        close(fd)
        throw SystemError("TLS handshake", EPROTO, hint: "does the server have a certificate?")
    }

    /// Returns how many bytes are to be sent. `target` may be `bytes`, and has `room(for: count)`.
    func encrypt(
        _ index: UInt32, _ bytes: UnsafePointer<UInt8>, count: Int,
        into target: UnsafeMutablePointer<UInt8>
    ) -> Int {
        let session = unsafe sessions[Int(index)]
        unsafe SSL_write(session, bytes, Int32(count))
        let room = Int32(Self.room(for: count))
        return max(0, Int(unsafe BIO_read(SSL_get_wbio(session), target, room)))
    }

    func receive(_ index: UInt32, _ bytes: UnsafePointer<UInt8>, count: Int) {
        unsafe BIO_write(SSL_get_rbio(sessions[Int(index)]), bytes, Int32(count))
    }

    /// Decrypts the next complete TLS record. The bytes are valid until the next call.
    func decrypt(_ index: UInt32) -> (bytes: UnsafeMutablePointer<UInt8>, count: Int)? {
        let count = unsafe SSL_read(sessions[Int(index)], plain, Int32(Self.recordBytesMax))
        guard count > 0 else { return nil }
        return unsafe (plain, Int(count))
    }
}
