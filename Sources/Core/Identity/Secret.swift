internal import COpenSSL

/// Overwrites memory that held a secret, in a way the compiler can't leave out.
@unsafe public func wipe(_ memory: UnsafeMutableRawPointer, count: Int) {
    unsafe OPENSSL_cleanse(memory, count)
}

/// A password or key that waits to be checked. It owns its memory and frees it.
///
/// It is safe because it lends its bytes only as a span that borrows it.
@safe public struct Secret: ~Copyable, @unchecked Sendable {
    /// Longer ones are refused before any hashing: PBKDF2 inside scrypt reads all of it.
    public static let bytesMax = 1024

    private let memory: UnsafeMutableRawPointer
    public let count: Int

    /// nil unless it has 1 to 1024 bytes.
    public init?(_ bytes: RawSpan) {
        guard bytes.byteCount >= 1, bytes.byteCount <= Self.bytesMax else { return nil }
        count = bytes.byteCount
        unsafe memory = .allocate(byteCount: count, alignment: 8)
        unsafe bytes.withUnsafeBytes { bytes in
            unsafe memory.copyMemory(from: bytes.baseAddress!, byteCount: bytes.count)
        }
    }

    deinit {
        unsafe wipe(memory, count: count)
        unsafe memory.deallocate()
    }

    public var bytes: RawSpan {
        @_lifetime(borrow self)
        borrowing get {
            let span = unsafe RawSpan(
                _unsafeStart: UnsafeRawPointer(memory), byteCount: count)
            return unsafe _overrideLifetime(span, borrowing: self)
        }
    }
}

/// A secret with shared ownership. It is freed with its last reference.
public final class SharedSecret: Sendable {
    public let secret: Secret

    public init(_ secret: consuming Secret) { self.secret = secret }
}
