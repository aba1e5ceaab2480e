import Cluster
import Keyspace
import Safety
import Synchronization

/// This node's `Replica`, together with the journal into which it writes.
final class LocalReplica: Hosted {
    let host: ClusterHost
    var journal: ReplicaJournal
    /// nil while the node is no member, as when it is alone and another node asks to join it.
    private(set) var replica: Replica?
    /// `replica`, for code that runs only while the node is a member.
    private(set) var ownReplica: Replica {
        _read {
            invariant(replica != nil, "a node that is no member read its replica")
            yield replica!
        }
        _modify {
            invariant(replica != nil, "a node that is no member changed its replica")
            yield &replica!
        }
    }

    init(_ host: ClusterHost, file: ClusterFile) {
        self.host = host
        journal = ReplicaJournal(file, shards: host.exchange.shardCount)
    }

    var isMember: Bool { replica != nil }
    /// The state that the next sync will save.
    var file: ClusterFile { journal.next }
    var me: Origin { journal.next.origin }
    var membership: Membership { journal.next.membership }
    var others: [Origin] { membership.origins.filter { $0 != me } }
    var map: Placement? { replica?.map }

    func address(of origin: Origin) -> String { membership[origin]?.address ?? "" }

    // MARK: Epochs and the file

    /// The epoch must be on the disk, or else the node must stop. The next start would take its
    /// directory for an outdated copy, if the members had seen an epoch that the directory lacks.
    /// True: local changes from before this epoch must be read from the shards and sent again.
    func beginEpoch() -> Bool {
        journal.beginEpoch()
        let found = file.recovered
        replica = Replica(me, epoch: file.epoch, members: membership.origins, from: found)
        replica?.heartbeatMs = settings.heartbeatMs
        return found.repeats
    }

    func endMembership() { replica = nil }

    func replaceJournal(with file: ClusterFile) {
        journal = ReplicaJournal(file, shards: exchange.shardCount)
    }

    /// Begins to replace the file, and returns the number of the new version.
    func beginSaving(_ file: ClusterFile) -> UInt64 {
        exchange.fileWriter.beginWriting(journal.willSave(file), in: settings.directory) {
            [exchange] in exchange.wakeThread()
        }
        return exchange.fileWriter.lastNumber
    }

    func beginSync(at timeMs: Int64) -> Replica.SyncPoint { ownReplica.beginSync(at: timeMs) }
    func didSync(_ point: Replica.SyncPoint) { ownReplica.didSync(point) }
    func addMember(_ origin: Origin) { ownReplica.addMember(origin) }
    func forgetMember(_ origin: Origin) { ownReplica.forgetMember(origin, &journal) }

    // MARK: Stamps

    /// The time in the newest stamp that this node has given or seen.
    var writtenStampMs: Int64 {
        let own = Stamp(rawValue: exchange.newestStamp.value.load(ordering: .relaxed))
        return max(own.milliseconds, replica?.newestStamp.milliseconds ?? 0)
    }

    /// The time in the next stamp.
    var stampMs: Int64 { max(wallMs, writtenStampMs) }

    /// Whether following this stamp would take the node's clock far ahead.
    func isFarInFuture(ms: Int64) -> Bool { ms - stampMs > HybridClock.driftMaxMs }

    func advanceClock(to stamp: Stamp) { replica?.advanceClock(to: stamp) }

    // MARK: This node's chain

    func tick() -> [Output] { ownReplica.tick(at: nowMs, &journal) }
    func appendToChain(_ entry: Entry) { ownReplica.appendJournaledChange(entry) }

    func handleAppendResult(_ result: Appended) -> [Output] {
        ownReplica.handleAppendResult(result, at: nowMs, &journal)
    }

    func takeUnsentChanges(for origin: Origin) -> [Output] {
        replica?.sendUnsentChanges(to: origin) ?? []
    }

    func scheduleHeartbeat(to origin: Origin) { replica?.sendHeartbeatAtNextTick(to: origin) }
    func scheduleRelay() { replica?.scheduleRelay(&journal) }
    func didWriteRelay() { ownReplica.didWriteRelay(&journal) }
    func didRewriteLocalChanges() { ownReplica.didRewriteLocalChanges() }

    // MARK: The other members' records

    /// Under a map, returns the newest stamp that was merged for each lease.
    func merge(live batch: Batch) -> [Int?: Stamp] {
        journal.forgetNewestMerged()
        ownReplica.receiveLiveBatch(batch, &journal)
        return journal.newestMerged
    }

    func merge(stored batches: [(sequence: UInt64, batch: Batch)], of origin: Origin) -> [Int?:
        Stamp]
    {
        journal.forgetNewestMerged()
        ownReplica.receiveStoredBatches(batches, of: origin, at: nowMs, &journal)
        return journal.newestMerged
    }

    func beginCopy(_ head: CopyHead) -> Bool { ownReplica.beginReceivingCopy(head, &journal) }
    func merge(copied entries: [Entry]) -> Bool { ownReplica.merge(copied: entries, &journal) }
    func finishCopy() { ownReplica.finishReceivingCopy(&journal) }

    func recordStrongLogTrim(upTo sequence: UInt64) {
        ownReplica.recordStrongLogTrim(upTo: sequence)
    }

    func strongLogPosition(after copy: GroupCopy) -> GroupCopy? {
        ownReplica.strongLogPosition(after: copy)
    }

    // MARK: Groups

    func adopt(_ map: Placement) { ownReplica.adoptMap(map, &journal) }
    func collectLeftovers() { if journal.takeLeftovers() { ownReplica.markLeftovers() } }
    func refuseGains() { replica?.refuseGains(at: nowMs) }
    func didSweep(isClean: Bool) { ownReplica.didSweep(isClean: isClean) }

    func advanceMoves(living: Set<Origin>, reports: [Origin: Report]) -> [Move] {
        ownReplica.advanceMoves(
            at: nowMs, living: living, reports: reports, sequence: journal.sequence, &journal)
    }
}
