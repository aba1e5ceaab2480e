import CMachine
import Glibc

/// Reads a socket together with the time at which the kernel had the bytes.
enum TimedReceive {
    /// `SO_TIMESTAMPNS`, which is also the type of its control message.
    static let option: Int32 = 35

    private struct ControlMessage {
        var header = cmsghdr()
        var time = timespec()
    }

    /// One recvmsg(2). `wallNs` is when the last of the bytes reached the TCP stack.
    static func read(_ fd: Int32, into buffer: inout [UInt8]) -> (count: Int, wallNs: UInt64?) {
        var control = ControlMessage()
        let count = unsafe buffer.withUnsafeMutableBytes { buffer in
            var vector = unsafe iovec(iov_base: buffer.baseAddress, iov_len: buffer.count)
            return unsafe withUnsafeMutablePointer(to: &vector) { vector in
                unsafe withUnsafeMutableBytes(of: &control) { control in
                    var message = unsafe msghdr(
                        msg_name: nil, msg_namelen: 0, msg_iov: vector, msg_iovlen: 1,
                        msg_control: control.baseAddress, msg_controllen: control.count,
                        msg_flags: 0)
                    return unsafe recvmsg(fd, &message, Int32(MSG_DONTWAIT))
                }
            }
        }
        guard count > 0, control.header.cmsg_type == option else { return (count, nil) }
        return (count, UInt64(control.time.tv_sec) &* 1_000_000_000 &+ UInt64(control.time.tv_nsec))
    }
}
