import Glibc
import Machine

/// What the kernel holds for clients. All sockets of the machine share `net.ipv4.tcp_mem`, and near
/// that limit the kernel drops incoming segments for all of them.
package enum KernelBuffers {
    /// `SO_MEMINFO`. Its first field is the memory of the packets that wait to be read.
    private static let memoryInfoOption: Int32 = 55
    /// `SO_BUF_LOCK`, of Linux 5.14, and its flag for a receive buffer that the kernel must not grow.
    private static let bufferLockOption: Int32 = 72
    private static let receiveLockFlag: Int32 = 2
    /// The kernel doubles this, which gives the 128 KiB that a new socket has.
    private static let limitedReceiveBytes: Int32 = 64 * 1024

    /// The kernel's own verdict. A container can read it, but not `tcp_mem`.
    static var isUnderPressure: Bool {
        let rows = FileBytes.readText("/proc/net/protocols")?.utf8.split(
            separator: UInt8(ascii: "\n"))
        guard let row = rows?.first(where: { $0.starts(with: "TCP ".utf8) }) else { return false }
        // The columns are protocol, size, sockets, memory and press.
        let press = row.split(separator: UInt8(ascii: " ")).dropFirst(4).first
        return press?.elementsEqual("yes".utf8) == true
    }

    /// Whether a send would have to wait for the peer.
    static func isSendBufferFull(_ fd: Int32) -> Bool {
        var wanted = pollfd(fd: fd, events: Int16(POLLOUT), revents: 0)
        return unsafe poll(&wanted, 1, 0) == 0
    }

    /// Limits the bytes that wait or are in flight to twice `bytes`. That also limits throughput.
    package static func limitSendBuffer(of fd: Int32, to bytes: Int32) {
        setOption(of: fd, level: SOL_SOCKET, name: SO_SNDBUF, value: bytes)
    }

    /// Limits only the bytes that wait, so a download still fills a long link. The kernel may
    /// exceed the limit by one packet of 64 KiB.
    package static func limitUnsentBytes(of fd: Int32, to bytes: Int32) {
        setOption(of: fd, level: Int32(IPPROTO_TCP), name: TCP_NOTSENT_LOWAT, value: bytes)
    }

    /// The memory of the input that the node has not read yet, with the packets' overhead.
    static func unreadBytes(of fd: Int32) -> Int {
        Int(SocketOption.read(memoryInfoOption, of: fd) ?? 0)
    }

    /// Keeps the receive buffer as small as a new socket's. What it holds beyond that stays until it
    /// is read. An older kernel could not lift the limit again, so there it is not set.
    static func limitReceiveBuffer(of fd: Int32) {
        guard SocketOption.read(bufferLockOption, of: fd) != nil else { return }
        setOption(of: fd, level: SOL_SOCKET, name: SO_RCVBUF, value: limitedReceiveBytes)
    }

    /// Lets the kernel fit the receive buffer to the link again.
    static func liftReceiveBufferLimit(of fd: Int32) {
        guard let locks = SocketOption.read(bufferLockOption, of: fd) else { return }
        setOption(
            of: fd, level: SOL_SOCKET, name: bufferLockOption, value: locks & ~receiveLockFlag)
    }

    /// The kernel drops the connection when its peer has taken nothing for so long.
    package static func setStallTimeout(of fd: Int32, toMs ms: UInt64) {
        setOption(of: fd, level: Int32(IPPROTO_TCP), name: TCP_USER_TIMEOUT, value: Int32(ms))
    }

    /// The kernel probes a connection that is silent for a minute, and drops it if its peer is gone.
    package static func enableKeepAlive(of fd: Int32) {
        setOption(of: fd, level: SOL_SOCKET, name: SO_KEEPALIVE, value: 1)
        setOption(of: fd, level: Int32(IPPROTO_TCP), name: TCP_KEEPIDLE, value: 60)
    }

    private static func setOption(of fd: Int32, level: Int32, name option: Int32, value: Int32) {
        var value = value
        unsafe setsockopt(fd, level, option, &value, socklen_t(MemoryLayout<Int32>.size))
    }
}
