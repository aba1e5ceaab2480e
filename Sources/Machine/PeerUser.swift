internal import CMachine
import Glibc

/// Identifies the user of the process at the other end of a connection.
public enum PeerUser {
    /// Whether the peer is a local process with the same user as ours. Also false if the kernel
    /// does not report it.
    public static func isOwn(_ socket: Int32) -> Bool {
        let user = machine_peer_user(socket)
        return user >= 0 && user == Int(geteuid())
    }
}
