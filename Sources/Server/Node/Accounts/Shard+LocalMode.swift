public import HTTPAPI
import Machine
import Synchronization

/// Who may create accounts without the admin.
public enum Signup: Sendable { case open, local, closed }

/// Local mode: only this machine can reach the node, and there is no `ADMIN_PASSWORD`. The node
/// serves one person, whose local requests need no setup.
extension Shard {
    /// Whether a request comes from the OS user who runs the node, on this machine, and not from a
    /// foreign web page.
    ///
    /// The peer address is not enough: a local proxy forwards remote clients, and nginx's usual
    /// WebSocket configuration passes on neither their address nor the requested host. But the
    /// proxy runs as another user.
    public mutating func isLocal(_ connection: Connection, _ request: borrowing Request) -> Bool {
        hasLocalHead(request) && isOwnUser(connection)
    }

    /// The part of `isLocal` that depends only on the header fields.
    mutating func hasLocalHead(_ request: borrowing Request) -> Bool {
        settings.isLocalMode && request.namesThisMachine
    }

    /// Asks the kernel once per connection and caches the result.
    mutating func isOwnUser(_ connection: Connection) -> Bool {
        if connection.flags.isDisjoint(with: [.ownUser, .otherUser]) {
            let isOwn = askWhetherOwnUser(connection)
            connection.flags.insert(isOwn ? .ownUser : .otherUser)
        }
        return connection.flags.contains(.ownUser)
    }

    /// The streams of an HTTP/2 connection share its cached result.
    @inline(never)
    private mutating func askWhetherOwnUser(_ connection: Connection) -> Bool {
        if let carrier = transport.carrier(of: connection) { return isOwnUser(carrier) }
        do throws(SystemError) {
            return try PeerUser.isOwn(transport.fd(of: connection))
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
