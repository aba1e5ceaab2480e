import CMachine
import COpenSSL
import Glibc
import Machine
import NodeAccess
import Safety
import Synchronization

/// TLS for the connections of one thread. The handshake blocks, as the connect before it
/// does. After it the caller moves the bytes.
///
/// Other threads may call `handshake` side by side, while the owner waits for them. The first
/// handshake must be alone, because it loads the authorities.
///
/// It is safe because it owns its sessions, and gives OpenSSL each buffer with its true length.
@safe final class SecureConnections: @unchecked Sendable {
    /// The most that one TLS record carries.
    private static let recordBytesMax = 16 * 1024

    private let client: TLSClient
    private let savesMemory: Bool
    private var sessions: [OpaquePointer?]
    private let storingSession = Mutex(())
    private var plain = [UInt8](repeating: 0, count: recordBytesMax)

    /// With `savesMemory`, an idle connection gives up OpenSSL's two buffers of 16 KiB.
    init(
        _ options: TLSOptions, host: String, count: Int, isHTTP2: Bool = false,
        savesMemory: Bool = false
    ) {
        client = TLSClient(options, host: host, offer: isHTTP2 ? "h2" : nil)
        self.savesMemory = savesMemory
        unsafe sessions = Array(repeating: nil, count: count)
    }

    deinit {
        for index in unsafe 0..<sessions.count { unsafe SSL_free(sessions[index]) }
    }

    /// The space that this many bytes need once they are encrypted.
    static func encryptedSize(for count: Int) -> Int { count + (count / recordBytesMax + 2) * 64 }

    /// Closes the socket if the handshake fails.
    func handshake(_ index: UInt32, fd: Int32) throws(SystemError) {
        do throws(AccessFailure) {
            let session = try unsafe client.handshake(on: fd)
            if savesMemory {
                unsafe SSL_ctrl(session, SSL_CTRL_MODE, Int(SSL_MODE_RELEASE_BUFFERS), nil)
            }
            unsafe SSL_set_bio(session, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()))
            storingSession.withLock { _ in
                unsafe SSL_free(sessions[Int(index)])
                unsafe sessions[Int(index)] = session
            }
        } catch {
            close(fd)
            throw SystemError("TLS handshake", EPROTO, hint: "\(error)")
        }
    }

    /// Encrypts the bytes. `takeRecords` has the result.
    func encrypt(on index: UInt32, _ bytes: RawSpan) {
        unsafe SSL_write(session(index), bytes.unsafeBuffer.baseAddress, Int32(bytes.count))
    }

    /// Moves the bytes that are to be sent into `range`, and returns their count.
    func takeRecords(_ index: UInt32, into buffer: inout MutableSpan<UInt8>, range: Range<Int>)
        -> Int
    {
        invariant(range.lowerBound >= 0 && range.upperBound <= buffer.count, "no room for records")
        let count = unsafe buffer.withUnsafeMutableBytes {
            unsafe BIO_read(
                SSL_get_wbio(session(index)), $0.baseAddress! + range.lowerBound, Int32(range.count)
            )
        }
        return max(0, Int(count))
    }

    /// The TLS records that carry the bytes.
    func encrypted(on index: UInt32, _ bytes: [UInt8]) -> [UInt8] {
        encrypt(on: index, bytes.bytes)
        var records = [UInt8](repeating: 0, count: Self.encryptedSize(for: bytes.count))
        var buffer = records.mutableSpan
        let count = takeRecords(index, into: &buffer, range: buffer.indices)
        return Array(records[..<count])
    }

    /// The plain text that these bytes from the socket complete.
    func decrypted(on index: UInt32, _ bytes: [UInt8]) -> [UInt8] {
        feedCiphertext(on: index, bytes.bytes)
        var text: [UInt8] = []
        while let plain = decryptNextRecord(index) { text += plain.buffer[..<plain.count] }
        return text
    }

    func feedCiphertext(on index: UInt32, _ bytes: RawSpan) {
        unsafe BIO_write(
            SSL_get_rbio(session(index)), bytes.unsafeBuffer.baseAddress, Int32(bytes.count))
    }

    /// Decrypts the next complete TLS record. The buffer is reused unless the caller still has it.
    func decryptNextRecord(_ index: UInt32) -> (buffer: [UInt8], count: Int)? {
        let count = unsafe SSL_read(session(index), &plain, Int32(Self.recordBytesMax))
        return count > 0 ? (plain, Int(count)) : nil
    }

    private func session(_ index: UInt32) -> OpaquePointer { unsafe sessions[Int(index)]! }
}
