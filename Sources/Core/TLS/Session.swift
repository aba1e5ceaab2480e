internal import COpenSSL
internal import Glibc
import Safety

/// One secure connection without its socket: encrypted bytes in, plain bytes out, and back.
///
/// The owner passes received bytes to `feedCiphertext`, then calls `decrypt` until no plain bytes
/// are left. The session buffers all output: replies, handshake messages and alerts. When the
/// socket is free, the owner calls `takeOutput`, and those bytes stay valid until `didSendOutput`.
/// So one send is in flight at a time, and an idle session holds no buffer.
///
/// One thread at a time may use it.
///
/// It is safe because it owns OpenSSL's session and its output, and only calls that take a pointer
/// read the lent input.
@safe public final class TLSSession {

    public enum Phase: UInt8, Sendable {
        /// Nothing can be written yet.
        case handshake
        case open
        /// The peer has closed its side and sends nothing more.
        case ended
        /// A violation, or a client that we refuse. An alert for it may be in the output.
        case failed
    }

    private let handle: OpaquePointer
    /// Received bytes that OpenSSL has not read yet. The session's owner owns the memory.
    private var input = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    private var pendingOutput = Buffer()
    private var inFlight = Buffer()
    private var reason: UInt = 0
    private var helloValidator = ClientHelloValidator()
    public private(set) var phase = Phase.handshake
    private var hasSentCloseNotify = false

    /// Checks the headers of each ClientHello and of the records that carry it. A second
    /// ClientHello follows if the first has no usable key share (RFC 8446 4.1.4).
    ///
    /// OpenSSL allocates memory for a whole ClientHello as soon as its length has arrived, and
    /// takes up to 128 KiB for one. So a few bytes could hold much memory for as long as a
    /// handshake may take. It skips warnings and early data, so no record of another type ends the
    /// check.
    private struct ClientHelloValidator {
        private static let recordHeaderBytes = 5
        private static let helloHeaderBytes = 4
        /// A real ClientHello has a few hundred bytes, or two thousand with post-quantum keys.
        private static let helloBytesMax = 16_384
        private static let handshake: UInt8 = 22
        private static let changeCipherSpec: UInt8 = 20
        private static let clientHello: UInt8 = 1

        /// How many bytes of the record header and the handshake header have arrived.
        private var seen = 0
        private var recordBytes = 0
        private var helloBytes = 0
        /// Bytes of the ClientHello that are still to come in later records.
        private var helloLeft = 0
        /// The bytes left to skip in the current record.
        private var skipped = 0
        private var type: UInt8 = 0
        private var changedCipher = false
        /// No further ClientHello can arrive.
        private var isOver = false

        /// Returns false if no legitimate client starts this way. `encryptsAtOnce`: records after
        /// ChangeCipherSpec are encrypted, as in TLS 1.2. In 1.3 that record has no effect and may
        /// come between the two ClientHellos.
        mutating func validate(_ bytes: RawSpan, encryptsAtOnce: Bool) -> Bool {
            var at = 0
            while at < bytes.count, !isOver {
                if skipped > 0 {
                    let part = min(skipped, bytes.count - at)
                    skipped -= part
                    at += part
                    continue
                }
                let byte = bytes[at]
                at += 1
                seen += 1
                switch seen {
                case 1:
                    type = byte
                    recordBytes = 0
                    helloBytes = 0
                case 4: recordBytes = Int(byte)
                case Self.recordHeaderBytes:
                    recordBytes = recordBytes << 8 | Int(byte)
                    if !beginRecord(encryptsAtOnce: encryptsAtOnce) { return false }
                case 6: isOver = byte != Self.clientHello
                case 7, 8: helloBytes = helloBytes << 8 | Int(byte)
                case Self.recordHeaderBytes + Self.helloHeaderBytes:
                    helloBytes = helloBytes << 8 | Int(byte)
                    helloLeft = helloBytes - (recordBytes - Self.helloHeaderBytes)
                    // A ClientHello's record must contain nothing else.
                    if helloBytes > Self.helloBytesMax || helloLeft < 0 { return false }
                    skip(recordBytes - Self.helloHeaderBytes)
                default: break
                }
            }
            return true
        }

        private mutating func beginRecord(encryptsAtOnce: Bool) -> Bool {
            if type != Self.handshake {
                if type == Self.changeCipherSpec { changedCipher = true }
                skip(recordBytes)
            } else if helloLeft > 0 {
                helloLeft -= recordBytes
                skip(recordBytes)
                return helloLeft >= 0
            } else if changedCipher, encryptsAtOnce {
                isOver = true
            } else {
                // Refuse a record that is too short for the handshake header: its length field
                // would be split across records.
                return recordBytes >= Self.helloHeaderBytes
            }
            return true
        }

        private mutating func skip(_ count: Int) {
            skipped = count
            seen = 0
        }
    }

    /// Unlike an array, it keeps its address while the kernel sends it, and it grows in small steps.
    ///
    /// It is safe because it owns its memory, which grows before each write.
    @safe private struct Buffer: ~Copyable {
        private(set) var bytes: UnsafeMutablePointer<UInt8>?
        private(set) var count = 0
        private var capacity = 0

        deinit { unsafe free(bytes) }

        mutating func reserve(additional further: Int) {
            guard capacity - count < further else { return }
            capacity = max(count + further, min(2 * capacity, count + 65_536))
            unsafe bytes = realloc(bytes, capacity)?.assumingMemoryBound(to: UInt8.self)
            unsafe invariant(bytes != nil, "out of memory for a secure connection")
        }

        mutating func append(_ more: UnsafeRawPointer, count moreCount: Int) {
            reserve(additional: moreCount)
            unsafe memcpy(bytes! + count, more, moreCount)
            count += moreCount
        }
    }

    /// The limit for unsent answers to a peer's key updates. A peer that does not read them is
    /// disconnected at this limit.
    private static let unsentBytesMax = 1 << 20
    /// The overhead of a TLS record, and its maximum payload.
    private static let recordOverhead = 64
    private static let recordBytesMax = 16_384

    /// What the connection is for.
    public enum Purpose: Sendable {
        /// One of the context's applications.
        case node
        case ftpControl
        /// It gets no tickets. A client that only uploads would close with them unread, and its
        /// kernel would then reset the connection and drop the end of the file.
        case ftpData
    }

    /// Returns nil if allocation fails.
    public init?(_ context: TLSContext, for purpose: Purpose = .node) {
        guard let handle = unsafe SSL_new(context.handle) else { return nil }
        guard let bio = unsafe BIO_new(Self.method) else {
            unsafe SSL_free(handle)
            return nil
        }
        unsafe self.handle = handle
        let reference = unsafe Unmanaged.passUnretained(self).toOpaque()
        unsafe BIO_set_data(bio, reference)
        unsafe BIO_set_init(bio, 1)
        unsafe SSL_set_bio(handle, bio, bio)
        unsafe SSL_set_accept_state(handle)
        if purpose != .node {
            unsafe SSL_set_ex_data(handle, TLSCallbackData.ftpSessionIndex, reference)
        }
        if purpose == .ftpData { unsafe SSL_set_num_tickets(handle, 0) }
    }

    deinit { unsafe SSL_free(handle) }

    /// The protocol chosen by ALPN; nil if the client offered none.
    public var application: TLSApplication? {
        var name: UnsafePointer<UInt8>?
        var count: UInt32 = 0
        unsafe SSL_get0_alpn_selected(handle, &name, &count)
        let bytes = unsafe UnsafeBufferPointer(start: name, count: Int(count))
        return TLSApplication.allCases.first { unsafe $0.rawValue.utf8.elementsEqual(bytes) }
    }

    /// Whether the client resumed an earlier session.
    public var isResumed: Bool { unsafe SSL_session_reused(handle) == 1 }

    /// OpenSSL's reason for the failure, for the log.
    public var failure: String {
        guard let text = unsafe ERR_reason_error_string(reason) else {
            return "cut off"
        }
        return unsafe String(cString: text)
    }

    // MARK: In

    /// Passes in received bytes. They must stay valid until `decrypt` returns 0, which means that
    /// it has consumed them all.
    public func feedCiphertext(_ cipher: UnsafeRawBufferPointer) {
        unsafe input = cipher
        guard phase == .handshake else { return }
        let isOlder = unsafe SSL_version(handle) == TLS1_2_VERSION
        if unsafe !helloValidator.validate(cipher.bytes, encryptsAtOnce: isOlder) { fail() }
    }

    /// Decrypts as many bytes as are available and fit, and advances the handshake. Returns 0 if
    /// more input is needed or the session is over (see `phase`).
    public func decrypt(into buffer: UnsafeMutableRawBufferPointer) -> Int {
        guard phase == .handshake || phase == .open else {
            return 0
        }
        var total = 0
        while total < buffer.count {
            var count = 0
            ERR_clear_error()
            let result = unsafe SSL_read_ex(
                handle, buffer.baseAddress.unsafelyUnwrapped + total, buffer.count - total, &count)
            if phase == .handshake, unsafe SSL_is_init_finished(handle) == 1 {
                phase = .open
            }
            if result == 1 {
                total += count
                continue
            }
            switch unsafe SSL_get_error(handle, result) {
            case SSL_ERROR_WANT_READ: if isRenegotiating { fail() }
            case SSL_ERROR_ZERO_RETURN: phase = .ended
            default: fail()
            }
            break
        }
        if pendingOutput.count > Self.unsentBytesMax { fail() }
        return total
    }

    /// A ClientHello has begun after the client's Finished. `ClientHelloValidator` cannot read its
    /// length, and OpenSSL refuses it only once it is complete. `phase` misses one that came in the
    /// same read.
    private var isRenegotiating: Bool {
        guard unsafe SSL_get_state(handle) == TLS_ST_SR_CLNT_HELLO else {
            return false
        }
        var unused: UInt8 = 0
        return unsafe SSL_get_peer_finished(handle, &unused, 0) > 0
    }

    private func fail() {
        reason = UInt(ERR_peek_error())
        phase = .failed
        ERR_clear_error()
    }

    // MARK: Out

    /// Encrypts bytes into the output. Returns false if the session cannot send, or not yet.
    public func encrypt(_ plain: UnsafeRawBufferPointer) -> Bool {
        guard canWrite else { return false }
        guard plain.count > 0 else { return true }
        // One buffer of the right size instead of a growing one.
        let records = 1 + plain.count / Self.recordBytesMax
        pendingOutput.reserve(additional: plain.count + records * Self.recordOverhead)
        var written = 0
        ERR_clear_error()
        let result = unsafe SSL_write_ex(handle, plain.baseAddress, plain.count, &written)
        guard result == 1, written == plain.count else {
            fail()
            return false
        }
        return true
    }

    /// Whether data can be sent. A peer that has closed its side may still read.
    public var canWrite: Bool {
        (phase == .open || phase == .ended) && !hasSentCloseNotify
    }

    /// Queues close_notify, so that the peer knows that nothing was truncated. It must be sent
    /// before the socket is shut down for writing.
    public func queueCloseNotify() {
        guard canWrite else { return }
        hasSentCloseNotify = true
        ERR_clear_error()
        unsafe SSL_shutdown(handle)
        ERR_clear_error()
    }

    public var hasOutput: Bool { pendingOutput.count > 0 }

    /// Returns all buffered output, which stays valid until `didSendOutput`. Returns nil if there
    /// is no output or a send is in flight.
    public func takeOutput() -> UnsafeRawBufferPointer? {
        guard hasOutput, inFlight.count == 0 else { return nil }
        swap(&inFlight, &pendingOutput)
        return unsafe UnsafeRawBufferPointer(start: inFlight.bytes, count: inFlight.count)
    }

    public func didSendOutput() { inFlight = Buffer() }

    // MARK: What OpenSSL reads from and writes to

    /// A custom BIO without buffers. OpenSSL's memory BIO would keep one for each direction.
    private nonisolated(unsafe) static let method: OpaquePointer? = {
        let method = unsafe BIO_meth_new(BIO_TYPE_SOURCE_SINK | BIO_get_new_index(), "needletail")
        unsafe BIO_meth_set_read(method) { bio, buffer, count in
            let session = unsafe Unmanaged<TLSSession>.fromOpaque(BIO_get_data(bio))
                .takeUnretainedValue()
            unsafe BIO_clear_flags(bio, BIO_FLAGS_READ | BIO_FLAGS_WRITE | BIO_FLAGS_SHOULD_RETRY)
            let readCount = unsafe min(Int(count), session.input.count)
            guard readCount > 0, let buffer = unsafe buffer,
                let input = unsafe session.input.baseAddress
            else {
                unsafe BIO_set_flags(bio, BIO_FLAGS_READ | BIO_FLAGS_SHOULD_RETRY)
                return -1
            }
            unsafe memcpy(buffer, input, readCount)
            unsafe session.input = UnsafeRawBufferPointer(rebasing: session.input[readCount...])
            return Int32(readCount)
        }
        unsafe BIO_meth_set_write(method) { bio, bytes, count in
            let session = unsafe Unmanaged<TLSSession>.fromOpaque(BIO_get_data(bio))
                .takeUnretainedValue()
            unsafe BIO_clear_flags(bio, BIO_FLAGS_READ | BIO_FLAGS_WRITE | BIO_FLAGS_SHOULD_RETRY)
            guard count > 0, let bytes = unsafe bytes else { return 0 }
            unsafe session.pendingOutput.append(bytes, count: Int(count))
            return count
        }
        unsafe BIO_meth_set_ctrl(method) { _, command, _, _ in command == BIO_CTRL_FLUSH ? 1 : 0 }
        return unsafe method
    }()
}
