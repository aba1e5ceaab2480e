internal import CMachine
import Glibc

/// Identifies the user of the process at the other end of a connection.
public enum PeerUser {
    /// Whether the peer is a local process with the same user as ours. False if it has closed its
    /// socket.
    public static func isCurrentUser(socket: Int32) throws(SystemError) -> Bool {
        let user = machine_peer_user(socket)
        guard user >= 0 || user == -Int(ENOTCONN) else {
            throw SystemError(
                "sock_diag", Int32(-user),
                hint:
                    "allow AF_NETLINK sockets and load the module tcp_diag, or set ADMIN_PASSWORD and log in"
            )
        }
        return user == Int(geteuid())
    }
}
