import Safety

// A shard's state during a restart under systemd. `Shard+Restart` acts on it.

/// Sockets that the new process has accepted while it loads. In the kernel's queue they would leave
/// no space for the backend's.
struct HeldSockets {
    private var sockets: ArraySlice<(fd: Int32, listener: UInt32)> = []

    var count: Int { sockets.count }
    var isEmpty: Bool { @inline(__always) get { sockets.isEmpty } }

    mutating func hold(_ fd: Int32, from listener: UInt32) { sockets.append((fd, listener)) }

    mutating func popFirst() -> (fd: Int32, listener: UInt32)? {
        let first = sockets.popFirst()
        // An empty slice would keep the memory of all the sockets.
        if sockets.isEmpty { sockets = [] }
        return first
    }
}

/// The old process waits for the first requests of its newest clients before it drains. It scans its
/// connections until it has found no new client for a while.
struct FirstRequestWait {
    private static let scanEveryMs: UInt64 = 10
    /// The first bytes may only open the conversation, as AUTH or HTTP/2's preface does.
    static let quietMs: UInt64 = 250

    /// nil once the wait is over.
    private var scanDueMs: UInt64? = 0
    /// Since when the scans have found no new client.
    private var quietSinceMs: UInt64?

    func isScanDue(atMs nowMs: UInt64) -> Bool { nowMs >= scanDueMs ?? .max }

    /// True: the wait is over, and no further scan will be due.
    mutating func didScan(expectsRequests: Bool, atMs nowMs: UInt64) -> Bool {
        invariant(scanDueMs != nil, "a shard reports twice that it is ready to drain")
        scanDueMs = nowMs + Self.scanEveryMs
        guard !expectsRequests else {
            quietSinceMs = nil
            return false
        }
        let sinceMs = quietSinceMs ?? nowMs
        quietSinceMs = sinceMs
        guard nowMs >= sinceMs + Self.quietMs else { return false }
        scanDueMs = nil
        return true
    }
}
