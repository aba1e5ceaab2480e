import COpenSSL
import Glibc
import NodeAccess

/// TLS on the socket of a `Link`. No call blocks after the handshake, because a readable socket may
/// hold only a session ticket or a part of a record.
///
/// It is safe because it owns OpenSSL's session, and gives it each array with its true length.
@safe final class SecureLink {
    private let handle: OpaquePointer

    init(_ fd: Int32, client: TLSClient) throws(AccessFailure) {
        unsafe handle = try client.handshake(on: fd)
        let modes = SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER | SSL_MODE_ENABLE_PARTIAL_WRITE
        unsafe SSL_ctrl(handle, SSL_CTRL_MODE, Int(modes), nil)
        _ = fcntl(fd, F_SETFL, O_NONBLOCK)
    }

    deinit { unsafe SSL_free(handle) }

    var isClosed: Bool {
        var byte: UInt8 = 0
        ERR_clear_error()
        return bytesTransferred(unsafe SSL_peek(handle, &byte, 1)) == nil
    }

    /// Returns the number of bytes sent; nil if the connection is lost.
    func sendWithoutBlocking(_ bytes: ArraySlice<UInt8>) -> Int? {
        let record = Array(bytes.prefix(Self.recordBytesMax))
        ERR_clear_error()
        return bytesTransferred(unsafe SSL_write(handle, record, Int32(record.count)))
    }

    /// Whether decrypted bytes are buffered. The socket may then not be readable.
    var hasPending: Bool { unsafe SSL_pending(handle) > 0 }

    func receive() -> Link.ReceiveResult {
        var piece = [UInt8](repeating: 0, count: Self.recordBytesMax)
        ERR_clear_error()
        guard let count = bytesTransferred(unsafe SSL_read(handle, &piece, Int32(piece.count)))
        else {
            return .closed(
                "Server closed the connection" + (TLSClient.lastError.map { ": \($0)" } ?? ""))
        }
        return count == 0 ? .nothing : .bytes(Array(piece[..<count]))
    }

    private static let recordBytesMax = 16 << 10

    /// The bytes that a call has moved: 0 if it must wait, and nil if the connection has ended.
    private func bytesTransferred(_ result: Int32) -> Int? {
        if result > 0 { return Int(result) }
        let error = unsafe SSL_get_error(handle, result)
        return error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE ? 0 : nil
    }
}
