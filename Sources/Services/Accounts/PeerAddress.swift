import Glibc
public import Identity
import Safety

/// Reads a connection's peer address from the kernel. Few requests need the address, so connections
/// do not store it.
public enum PeerAddress {
    /// Returns `::` if the peer is gone or has no address. The login throttle then counts all
    /// such peers as one, which is harmless: they receive no replies.
    public static func read(ofSocket fd: Int32) -> IPAddress {
        var storage = sockaddr_storage()
        var length = socklen_t(MemoryLayout<sockaddr_storage>.size)
        let result = unsafe withUnsafeMutablePointer(to: &storage) { pointer in
            unsafe pointer.withMemoryRebound(to: sockaddr.self, capacity: 1) { address in
                unsafe getpeername(fd, address, &length)
            }
        }
        guard result == 0 else { return IPAddress(high: 0, low: 0) }
        return unsafe withUnsafeBytes(of: storage) { buffer in
            let bytes = unsafe buffer.bytes
            switch Int32(storage.ss_family) {
            case AF_INET:
                let offset = MemoryLayout<sockaddr_in>.offset(of: \.sin_addr)!
                return IPAddress(v4: UInt32(bigEndian: bytes.integer(at: offset)))
            case AF_INET6:
                let offset = MemoryLayout<sockaddr_in6>.offset(of: \.sin6_addr)!
                return IPAddress(
                    high: UInt64(bigEndian: bytes.integer(at: offset)),
                    low: UInt64(bigEndian: bytes.integer(at: offset + 8)))
            default: return IPAddress(high: 0, low: 0)
            }
        }
    }
}
