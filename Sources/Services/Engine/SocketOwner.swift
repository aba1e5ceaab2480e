internal import Glibc

/// Finds out which user has the other end of a connection on loopback.
///
/// While the node's own engine is down, any local user can listen at its port. The node must not
/// send the engine's password there.
enum SocketOwner {
    private static let path = "/proc/self/net/tcp"
    private static let established = "01"

    /// Why the peer must not get a password; nil if it runs as this user. Call it after the peer
    /// has sent something: a connection has no owner until it is accepted.
    static func reasonToDistrust(peerOf fd: Int32, user: uid_t = geteuid()) -> String? {
        guard let owner = userID(ofPeer: fd) else {
            return "\(path) does not show who listens on the NATS port"
        }
        return owner == user ? nil : "another user (uid \(owner)) listens on the NATS port"
    }

    private static func userID(ofPeer fd: Int32) -> uid_t? {
        guard let own = unsafe addressColumn(of: fd, using: getsockname),
            let peer = unsafe addressColumn(of: fd, using: getpeername),
            let file = unsafe fopen(path, "re")
        else { return nil }
        defer { unsafe fclose(file) }
        // The file has a line for each connection of the machine, so it is not read whole.
        let wanted = ": \(peer) \(own) \(established) "
        var line = [CChar](repeating: 0, count: 512)
        while unsafe fgets(&line, 512, file) != nil {
            guard unsafe strstr(line, wanted) != nil else { continue }
            let text = String(decoding: line.prefix { $0 != 0 }.map { UInt8($0) }, as: UTF8.self)
            return text.split(separator: " ").dropFirst(7).first.flatMap { uid_t($0) }
        }
        return nil
    }

    /// One end of an IPv4 connection, as the kernel prints it: `0100007F:1A04`.
    private static func addressColumn(
        of fd: Int32,
        using name: (Int32, UnsafeMutablePointer<sockaddr>?, UnsafeMutablePointer<socklen_t>?) ->
            Int32
    ) -> String? {
        var any = sockaddr()
        var size = socklen_t(MemoryLayout<sockaddr>.size)
        guard unsafe name(fd, &any, &size) == 0, any.sa_family == AF_INET else { return nil }
        let address = unsafe unsafeBitCast(any, to: sockaddr_in.self)
        return "\(hex(address.sin_addr.s_addr)):\(hex(address.sin_port.bigEndian))"
    }

    private static func hex(_ number: some FixedWidthInteger) -> String {
        let digits = String(number, radix: 16, uppercase: true)
        return String(repeating: "0", count: number.bitWidth / 4 - digits.count) + digits
    }
}
