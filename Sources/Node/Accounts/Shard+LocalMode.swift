import Keyspace
import Machine
import Synchronization
import Wire

/// Who may create accounts without the admin.
enum Signup { case open, local, closed }

/// Local mode: only this machine can reach the node, and there is no `ADMIN_PASSWORD`. The node
/// serves one person, whose local requests need no setup.
extension Shard {
    /// Whether a request comes from the OS user who runs the node, on this machine, and not from a
    /// foreign web page.
    ///
    /// The peer address is not enough: a local proxy forwards remote clients, and nginx's usual
    /// WebSocket configuration passes on neither their address nor the requested host. But the
    /// proxy runs as another user.
    mutating func isLocal(_ line: Line, _ request: borrowing Request) -> Bool {
        hasLocalHead(request) && isOwnUser(line)
    }

    /// The part of `isLocal` that depends only on the header fields.
    mutating func hasLocalHead(_ request: borrowing Request) -> Bool {
        guard settings.isLocalMode, !isForwarded(request),
            let host = unsafe request.field(.host), unsafe Self.isThisMachine(host.bytes)
        else { return false }
        if let origin = unsafe request.field(.origin) {
            var rest = unsafe origin.bytes
            if rest.begins(with: "http://") { rest = rest.extracting(7..<rest.byteCount) }
            if rest.begins(with: "https://") { rest = rest.extracting(8..<rest.byteCount) }
            guard Self.isThisMachine(rest) else { return false }
        }
        return true
    }

    /// A web page can point its own host name at this machine (DNS rebinding), but it cannot use
    /// these names.
    static func isThisMachine(_ host: RawSpan) -> Bool {
        var end = host.byteCount
        var at = end
        while at > 0 {
            at -= 1
            let byte = unsafe host.unsafeLoad(fromByteOffset: at, as: UInt8.self)
            if byte == UInt8(ascii: ":") {
                end = at
                break
            }
            if byte &- 0x30 >= 10 { break }
        }
        let name = host.extracting(0..<end)
        return name.equalsIgnoringCase("localhost") || name.equals("127.0.0.1")
            || name.equals("[::1]")
    }

    /// Asks the kernel once per connection and caches the result.
    mutating func isOwnUser(_ line: Line) -> Bool {
        if line.flags.isDisjoint(with: [.ownUser, .otherUser]) {
            let isOwn = askWhetherOwnUser(line)
            line.flags.insert(isOwn ? .ownUser : .otherUser)
        }
        return line.flags.contains(.ownUser)
    }

    /// The streams of an HTTP/2 connection share its cached result.
    @inline(never)
    private mutating func askWhetherOwnUser(_ line: Line) -> Bool {
        if let layer = unsafe line.layer, case .stream(_, let carrier) = unsafe layer.pointee.kind {
            return isOwnUser(transport.line(carrier))
        }
        do throws(SystemError) {
            return try PeerUser.isOwn(transport.fd(of: line))
        } catch {
            if unsafe !state.pointee.hasWarnedOfPeerUser.exchange(true, ordering: .relaxed) {
                log.warn(
                    "a request does not count as local, because its user is unknown",
                    ("error", "\(error)"))
            }
            return false
        }
    }
}
