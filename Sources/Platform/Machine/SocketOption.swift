import CMachine
import Glibc

/// Options of a socket. The kernel's refusal of one is ignored.
public enum SocketOption {
    public static func enable(_ name: Int32, level: Int32, on fd: Int32) {
        var on: Int32 = 1
        unsafe setsockopt(fd, level, name, &on, socklen_t(MemoryLayout<Int32>.size))
    }

    /// `name` is `SO_SNDTIMEO` or `SO_RCVTIMEO`.
    public static func setTimeout(_ name: Int32, seconds: Int, on fd: Int32) {
        var limit = timeval(tv_sec: seconds, tv_usec: 0)
        unsafe setsockopt(fd, SOL_SOCKET, name, &limit, socklen_t(MemoryLayout<timeval>.size))
    }

    /// Closing the socket will reset the connection, and free its buffers and its port at once.
    public static func enableResetOnClose(of fd: Int32) {
        var never = linger(l_onoff: 1, l_linger: 0)
        unsafe setsockopt(fd, SOL_SOCKET, SO_LINGER, &never, socklen_t(MemoryLayout<linger>.size))
    }

    /// The outcome of a connect that did not block: 0 or an `errno`.
    public static func takeError(of fd: Int32) -> Int32 { read(SO_ERROR, of: fd) ?? 0 }

    /// The first 32 bits of an option of `SOL_SOCKET`; nil: the kernel does not have it.
    public static func read(_ name: Int32, of fd: Int32) -> Int32? {
        var value: Int32 = 0
        var size = socklen_t(MemoryLayout<Int32>.size)
        let result = unsafe getsockopt(fd, SOL_SOCKET, name, &value, &size)
        return result == 0 ? value : nil
    }
}
