import Machine
import Synchronization

/// Who may create accounts without the admin.
public enum Signup: Sendable { case open, local, closed }

/// Local mode: only this machine can reach the node, and there is no `ADMIN_PASSWORD`. The node
/// serves one person, whose local requests need no setup.
extension Shard {
    /// Asks the kernel once per connection and caches the result.
    package mutating func isFromSameOSUser(_ connection: Connection) -> Bool {
        if connection.osUser == .unchecked {
            connection.didCheckOSUser(isSame: checkPeerIsSameOSUser(connection))
        }
        return connection.osUser == .same
    }

    /// The streams of an HTTP/2 connection share its cached result.
    @inline(never)
    private mutating func checkPeerIsSameOSUser(_ connection: Connection) -> Bool {
        if let parentConnection = transport.parentConnection(of: connection) {
            return isFromSameOSUser(parentConnection)
        }
        do throws(SystemError) {
            return try PeerUser.isCurrentUser(socket: transport.fd(of: connection))
        } catch {
            if !nodeState.hasWarnedOfPeerUser.exchange(true, ordering: .relaxed) {
                log.warn(
                    "a request does not count as local, because its user is unknown",
                    ("error", "\(error)"))
            }
            return false
        }
    }
}
