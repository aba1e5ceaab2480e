import Safety

/// Counts a shard's sockets, and the connections that it has refused.
struct ConnectionCounts {
    private(set) var openSockets = 0
    /// Those of the open sockets that the driver is closing.
    private(set) var closingSockets = 0
    /// Connections over `--max-connections`, which stay open until they get their error reply.
    private(set) var refused = 0

    mutating func didOpenSocket() { openSockets += 1 }

    mutating func willCloseSocket() {
        invariant(closingSockets < openSockets, "more sockets close than are open")
        closingSockets += 1
    }

    mutating func didCloseSocket() {
        invariant(closingSockets > 0, "a socket has closed by itself")
        closingSockets -= 1
        openSockets -= 1
    }

    mutating func didRefuse() { refused += 1 }

    mutating func didCloseRefused() {
        invariant(refused > 0, "a refused connection was not counted")
        refused -= 1
    }
}
