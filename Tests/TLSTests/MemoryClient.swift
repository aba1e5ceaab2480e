import COpenSSL
import Glibc
import TLS
import Testing

/// OpenSSL's own client, with memory for a socket.
final class MemoryClient {
    private let context: OpaquePointer
    let handle: OpaquePointer
    private let incoming: OpaquePointer
    private let outgoing: OpaquePointer

    struct Wishes {
        var version: Int32?
        var applications: [String] = []
        var authority: [UInt8]?
        var host: String?
        var ciphers: String?
        var certificate: (certificate: [UInt8], key: [UInt8])?
        var session: OpaquePointer?
        /// Keys are sent for the first one only.
        var groups: String?
    }

    init(_ wishes: Wishes = Wishes()) {
        let context = SSL_CTX_new(TLS_client_method())!
        self.context = context
        if let version = wishes.version {
            SSL_CTX_ctrl(context, SSL_CTRL_SET_MIN_PROTO_VERSION, Int(version), nil)
            SSL_CTX_ctrl(context, SSL_CTRL_SET_MAX_PROTO_VERSION, Int(version), nil)
        }
        if let ciphers = wishes.ciphers { SSL_CTX_set_cipher_list(context, ciphers) }
        if let authority = wishes.authority {
            SSL_CTX_set_verify(context, SSL_VERIFY_PEER, nil)
            let bio = BIO_new_mem_buf(authority, Int32(authority.count))
            let certificate = PEM_read_bio_X509(bio, nil, nil, nil)
            X509_STORE_add_cert(SSL_CTX_get_cert_store(context), certificate)
            X509_free(certificate)
            BIO_free(bio)
        }
        if let own = wishes.certificate {
            let bio = BIO_new_mem_buf(own.certificate, Int32(own.certificate.count))
            let certificate = PEM_read_bio_X509(bio, nil, nil, nil)
            SSL_CTX_use_certificate(context, certificate)
            X509_free(certificate)
            BIO_free(bio)
            let keyBIO = BIO_new_mem_buf(own.key, Int32(own.key.count))
            let key = PEM_read_bio_PrivateKey(keyBIO, nil, nil, nil)
            SSL_CTX_use_PrivateKey(context, key)
            EVP_PKEY_free(key)
            BIO_free(keyBIO)
        }
        if let groups = wishes.groups {
            groups.withCString {
                _ = SSL_CTX_ctrl(
                    context, SSL_CTRL_SET_GROUPS_LIST, 0, UnsafeMutableRawPointer(mutating: $0))
            }
        }
        handle = SSL_new(context)
        if let host = wishes.host { SSL_set1_host(handle, host) }
        if let session = wishes.session { SSL_set_session(handle, session) }
        if !wishes.applications.isEmpty {
            let names = wishes.applications.flatMap { [UInt8($0.utf8.count)] + Array($0.utf8) }
            SSL_set_alpn_protos(handle, names, UInt32(names.count))
        }
        incoming = BIO_new(BIO_s_mem())
        outgoing = BIO_new(BIO_s_mem())
        // Empty means that more may come.
        BIO_ctrl(incoming, BIO_C_SET_BUF_MEM_EOF_RETURN, -1, nil)
        SSL_set_bio(handle, incoming, outgoing)
        SSL_set_connect_state(handle)
    }

    deinit {
        SSL_free(handle)
        SSL_CTX_free(context)
    }

    func receive(_ bytes: [UInt8]) {
        if !bytes.isEmpty { BIO_write(incoming, bytes, Int32(bytes.count)) }
    }

    /// What the client wants to send, and has not given out yet.
    func output() -> [UInt8] {
        var bytes = [UInt8](repeating: 0, count: Int(BIO_ctrl_pending(outgoing)))
        if !bytes.isEmpty { BIO_read(outgoing, &bytes, Int32(bytes.count)) }
        return bytes
    }

    /// Plain bytes that have arrived, and how the last read ended.
    func read() -> (bytes: [UInt8], end: Int32) {
        var all: [UInt8] = []
        var buffer = [UInt8](repeating: 0, count: 16_384)
        while true {
            let count = SSL_read(handle, &buffer, Int32(buffer.count))
            if count <= 0 { return (all, SSL_get_error(handle, count)) }
            all += buffer.prefix(Int(count))
        }
    }

    func write(_ bytes: [UInt8]) {
        if !bytes.isEmpty { SSL_write(handle, bytes, Int32(bytes.count)) }
    }

    var isOpen: Bool { SSL_is_init_finished(handle) == 1 }
    var version: String { String(cString: SSL_get_version(handle)) }
}

/// A client and a session of ours, joined by memory that is handed over in pieces.
final class Pair {
    let client: MemoryClient
    let server: TLSSession
    private(set) var received: [UInt8] = []
    private(set) var replied: [UInt8] = []
    private(set) var clientEnd: Int32 = 0
    /// The most bytes at a time.
    var piece = Int.max

    init(_ context: TLSContext, _ wishes: MemoryClient.Wishes = MemoryClient.Wishes()) throws {
        client = MemoryClient(wishes)
        server = try #require(TLSSession(context))
    }

    func say(_ bytes: [UInt8]) {
        // Nothing can be written before the handshake.
        if !client.isOpen { exchange() }
        client.write(bytes)
        exchange()
    }

    func reply(_ bytes: [UInt8]) -> Bool {
        let isTaken = bytes.withUnsafeBytes { server.encrypt($0) }
        exchange()
        return isTaken
    }

    /// Carries bytes to and fro until both are silent.
    func exchange() {
        while true {
            let (bytes, end) = client.read()
            replied += bytes
            clientEnd = end
            let up = client.output()
            for part in up.pieces(of: piece) { received += server.taking(part) }
            let down = server.givenOut()
            for part in down.pieces(of: piece) {
                client.receive(part)
                let (bytes, end) = client.read()
                replied += bytes
                clientEnd = end
            }
            if up.isEmpty, down.isEmpty { return }
        }
    }
}

extension TLSSession {
    /// Everything that these bytes make readable.
    func taking(_ cipher: [UInt8]) -> [UInt8] {
        var all: [UInt8] = []
        cipher.withUnsafeBytes { bytes in
            feedCiphertext(bytes)
            var buffer = [UInt8](repeating: 0, count: 4096)
            while true {
                let count = buffer.withUnsafeMutableBytes { decrypt(into: $0) }
                if count == 0 { break }
                all += buffer.prefix(count)
            }
        }
        return all
    }

    func givenOut() -> [UInt8] {
        guard let bytes = takeOutput() else { return [] }
        defer { didSendOutput() }
        return Array(bytes)
    }
}

extension Array {
    func pieces(of count: Int) -> [[Element]] {
        stride(from: 0, to: self.count, by: Swift.min(count, Swift.max(1, self.count))).map {
            Array(self[$0..<Swift.min(self.count, $0 + Swift.min(count, self.count))])
        }
    }
}
