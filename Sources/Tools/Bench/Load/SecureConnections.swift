import CMachine
import COpenSSL
import Glibc
import Machine
import NodeAccess

/// TLS for the connections of one thread. The handshake blocks, as the connect before it
/// does. After it the caller moves the bytes.
@safe final class SecureConnections {
    /// The most that one TLS record carries.
    private static let recordBytesMax = 16 * 1024

    private let client: TLSClient
    private let savesMemory: Bool
    private let sessions: UnsafeMutableBufferPointer<OpaquePointer?>
    private let plain = UnsafeMutablePointer<UInt8>.allocate(capacity: recordBytesMax)

    /// With `savesMemory`, an idle connection gives up OpenSSL's two buffers of 16 KiB.
    init(
        _ options: TLSOptions, host: String, count: Int, isHTTP2: Bool = false,
        savesMemory: Bool = false
    ) {
        client = TLSClient(options, host: host, offer: isHTTP2 ? "h2" : nil)
        self.savesMemory = savesMemory
        unsafe sessions = .allocate(capacity: count)
        unsafe sessions.initialize(repeating: nil)
    }

    deinit {
        for index in unsafe 0..<sessions.count { unsafe SSL_free(sessions[index]) }
        unsafe sessions.deallocate()
        unsafe plain.deallocate()
    }

    /// The room that this many bytes need once they are encrypted.
    static func room(for count: Int) -> Int { count + (count / recordBytesMax + 2) * 64 }

    /// Closes the socket if the handshake fails.
    func shakeHands(_ index: UInt32, fd: Int32) throws(SystemError) {
        do throws(AccessFailure) {
            let session = unsafe try client.shakeHands(on: fd)
            if savesMemory {
                unsafe SSL_ctrl(session, SSL_CTRL_MODE, Int(SSL_MODE_RELEASE_BUFFERS), nil)
            }
            unsafe SSL_set_bio(session, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()))
            unsafe SSL_free(sessions[Int(index)])
            unsafe sessions[Int(index)] = unsafe session
        } catch {
            close(fd)
            throw SystemError("TLS handshake", EPROTO, hint: "\(error)")
        }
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

    /// The TLS records that carry the bytes.
    func encrypted(_ index: UInt32, _ bytes: [UInt8]) -> [UInt8] {
        var records = [UInt8](repeating: 0, count: Self.room(for: bytes.count))
        let count = unsafe encrypt(index, bytes, count: bytes.count, into: &records)
        return Array(records[..<count])
    }

    /// The plain text that these bytes from the socket complete.
    func decrypted(_ index: UInt32, _ bytes: [UInt8]) -> [UInt8] {
        unsafe receive(index, bytes, count: bytes.count)
        var text: [UInt8] = []
        while let plain = unsafe decrypt(index) {
            text += unsafe Array(UnsafeBufferPointer(start: plain.bytes, count: plain.count))
        }
        return text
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
