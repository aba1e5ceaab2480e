import Glibc

/// The client's end of a pair of connected sockets. The kernel passes bytes between them at once, so
/// the node's real driver serves the other end, and nothing depends on timing.
final class ClientSocket {
    private var fd: Int32
    private var unsent: ArraySlice<UInt8> = []
    private var received: [UInt8] = []
    /// The node has closed its end.
    private(set) var hasEnded = false
    var isReading = true

    private init(fd: Int32) { self.fd = fd }

    deinit { close() }

    static func makePair() -> (ClientSocket, nodeEnd: Int32) {
        var fds: [Int32] = [-1, -1]
        let kind = SOCK_STREAM.rawValue | SOCK_NONBLOCK.rawValue | SOCK_CLOEXEC.rawValue
        guard socketpair(AF_UNIX, Int32(kind), 0, &fds) == 0 else { fatalError("errno \(errno)") }
        return (ClientSocket(fd: fds[0]), fds[1])
    }

    func send(_ bytes: [UInt8]) {
        unsent += bytes
        sendAsMuchAsFits()
    }

    /// The bytes that have arrived since the last call.
    func takeReceived() -> [UInt8] {
        transfer()
        defer { received = [] }
        return received
    }

    func transfer() {
        guard fd >= 0 else { return }
        sendAsMuchAsFits()
        if isReading, !hasEnded { receiveAll() }
    }

    func close() {
        if fd >= 0 { Glibc.close(fd) }
        fd = -1
    }

    private func sendAsMuchAsFits() {
        guard !unsent.isEmpty else { return }
        let count = unsent.withUnsafeBytes {
            Glibc.send(fd, $0.baseAddress, $0.count, Int32(MSG_NOSIGNAL))
        }
        if count > 0 { unsent = unsent.dropFirst(count) }
    }

    private func receiveAll() {
        withUnsafeTemporaryAllocation(of: UInt8.self, capacity: 64 << 10) { buffer in
            while case let count = recv(fd, buffer.baseAddress, buffer.count, 0) {
                guard count > 0 else { return hasEnded = count == 0 || errno != EAGAIN }
                received += UnsafeBufferPointer(rebasing: buffer[..<count])
            }
        }
    }
}
