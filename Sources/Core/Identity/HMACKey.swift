internal import COpenSSL
import Safety

/// One HMAC-SHA256 key (RFC 2104), expanded once: the state of the hash after the inner and the
/// outer pad.
///
/// We implement HMAC on top of OpenSSL's hash. OpenSSL's own HMAC uses its providers, which cost
/// 1.7 MB even on an idle node, and several allocations per MAC
/// (docs/internals/decisions/0005-openssl-for-identity.md).
///
/// It is safe because it owns the two states, and gives out no address.
@safe struct HMACKey: ~Copyable {
    private static let blockBytes = 64

    /// The inner state, then the outer. They are on the heap, so that a move leaves no copy.
    private let states: UnsafeMutablePointer<SHA256_CTX>

    init(_ key: RawSpan) {
        unsafe states = .allocate(capacity: 2)
        var block = InlineArray<64, UInt8>(repeating: 0)
        if key.byteCount > Self.blockBytes {
            let hashed = Digest.sha256(key)
            for index in 0..<Digest.byteCount { block[index] = hashed.bytes[index] }
        } else {
            for index in 0..<key.byteCount { block[index] = key[index] }
        }
        for position in 0..<2 {
            // The second round undoes the first pad and applies the other.
            let pad: UInt8 = position == 0 ? 0x36 : 0x36 ^ 0x5c
            for index in 0..<Self.blockBytes { block[index] ^= pad }
            unsafe SHA256_Init(states + position)
            unsafe states[position].update(block.span.bytes)
        }
        unsafe withUnsafeMutableBytes(of: &block) { unsafe wipe($0.baseAddress!, count: $0.count) }
    }

    deinit {
        unsafe wipe(states, count: 2 * MemoryLayout<SHA256_CTX>.stride)
        unsafe states.deallocate()
    }

    func mac(of secret: borrowing Secret) -> Digest { mac(of: secret.bytes) }

    func mac(of message: RawSpan) -> Digest {
        var state = unsafe states[0]
        state.update(message)
        let hashed = state.finish()
        state = unsafe states[1]
        state.update(unsafe hashed.bytes.span.bytes)
        return state.finish()
    }
}
