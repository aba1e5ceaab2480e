/// How much memory the sessions of TLS and HTTP/2 may take: what the records and client memory leave
/// of the machine. A fixed part would be too small beside few records, or too large beside many.
public struct SessionMemory: Sendable {
    /// A browser's socket has both sessions.
    public static var browserBytes: Int {
        MemoryCheck.Allowance.tlsSession + MemoryCheck.Allowance.http2Session
    }

    private let machineBytes: Int

    /// nil: the machine's memory is not known, so there is no limit.
    public init(machineBytes: Int?) { self.machineBytes = machineBytes ?? .max }

    /// The number of sockets from which the reserves of the connection limit are taken. Full reserves
    /// then hold less than a thirtieth of the machine.
    public var reserveBasis: Int { machineBytes / (128 << 10) }

    /// Whether new sessions get only the reserves. The last eighth is for the kernel, the journal and
    /// snapshots.
    public func isFull(sessions: Int, others: Int) -> Bool {
        excess(sessions, others, leaving: machineBytes / 8) > 0
    }

    /// How much the sessions must give up, because the records have grown since they began.
    public func bytesToFree(sessions: Int, others: Int) -> Int {
        max(0, excess(sessions, others, leaving: machineBytes / 12))
    }

    /// Sessions may always take a part, so that a node with full records still serves HTTPS.
    private func excess(_ sessions: Int, _ others: Int, leaving spare: Int) -> Int {
        let floor = machineBytes / 32 + (machineBytes / 8 - spare)
        return sessions - max(machineBytes - spare - others, floor)
    }
}
