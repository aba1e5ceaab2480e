/// How much memory the sessions of TLS and HTTP/2 may take: what the records and client memory leave
/// of the machine. A fixed part would be too small beside few records, or too large beside many.
public struct SessionMemory: Sendable {
    private let machineBytes: Int

    /// nil: the machine's memory is not known, so there is no limit.
    public init(machineBytes: Int?) { self.machineBytes = machineBytes ?? 1 << 50 }

    /// The part that listeners leave for requests.
    public var reserveBytes: Int { machineBytes / 32 }

    /// Listeners leave an eighth of the machine for the kernel, the journal and snapshots. But they
    /// always get a little, so that a node with full records still serves HTTPS.
    public func bytesMax(beside others: Int) -> Int {
        max(machineBytes - machineBytes / 8 - others, machineBytes / 24) + reserveBytes
    }
}
