import Cluster
import Keyspace
import Replication
import Safety
import Storage

/// The strong writes that a shard has tried out in this round.
package final class Draft {
    /// The size after which a draft accepts no more requests.
    private static var bytesMax: Int { 768 << 10 }

    let records: DraftRecords
    /// The records that were written, and their size in a proposal.
    private var entries: [Entry] = []
    private(set) var bytes = 0
    /// A script of the running request has called a command that needs memory.
    private(set) var hasScriptAdded = false
    /// Why the last request must have no effect. The whole draft is dropped then.
    private var failure: StrongRequest.Failure?

    init(_ records: DraftRecords) { self.records = records }

    var acceptsMoreRequests: Bool {
        failure == nil && max(bytes, records.keyspace.liveBytes) <= Self.bytesMax
    }

    func willRunRequest() { hasScriptAdded = false }

    package func scriptDidAdd() { hasScriptAdded = true }

    package func failRunningRequest(_ failure: StrongRequest.Failure) { self.failure = failure }

    func add(_ written: [Entry]) {
        entries += written
        bytes += StrongLog.bytes(of: written)
    }

    /// Returns the records to propose, or why the last request must fail. The next draft begins
    /// without either.
    func takeProposal() -> Proposal {
        invariant(bytes == StrongLog.bytes(of: entries), "a draft has miscounted its records")
        let isTooLarge = exchange(&bytes, with: 0) > StrongLog.proposalBytesMax
        let written = exchange(&entries, with: [])
        if let failure = failure.take() { return .failed(failure) }
        return isTooLarge ? .failed(.tooLarge) : .records(written)
    }

    enum Proposal {
        case records([Entry])
        case failed(StrongRequest.Failure)
    }
}
