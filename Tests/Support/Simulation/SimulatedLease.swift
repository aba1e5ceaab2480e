import Cluster
import Keyspace

/// The lease of `LeaseTrial`'s queue on one node: the common one, or under a map that of group 0.
struct SimulatedLease {
    var common: WriteLease
    var groups: GroupLeases?

    init(common: WriteLease, groups: GroupLeases?) { (self.common, self.groups) = (common, groups) }

    func mayWrite(at now: Int64) -> Bool {
        guard let groups else { return common.isHere && now < common.leaseEndMs }
        return groups.mapNumber > 0 && now < groups.leaseEndMs(of: 0) ?? .min
    }

    func isOverdue(at now: Int64) -> Bool {
        groups?.isGrantOverdue(at: now) ?? common.isGrantOverdue(at: now)
    }

    mutating func doubt(at now: Int64) {
        groups?.markInDoubt(at: now) ?? common.markInDoubt(at: now)
    }

    mutating func want(at now: Int64) {
        groups?.requestLease(ofGroup: 0, anew: false, at: now)
            ?? common.request(anew: false, at: now)
    }

    mutating func arrived() -> Bool { groups?.didAcquire([0]).has(0) ?? common.didAcquire() }

    mutating func left() { groups?.didRelease([0]) ?? common.didRelease() }

    func check(_ mark: Mark) -> PeerMessage {
        groups.map { .groups(map: $0.mapNumber, [GroupMessage(0, .check(mark))]) } ?? .check(mark)
    }

    /// `mark` is this node's position in the sender's chain. Returns the answers that are due at
    /// once.
    mutating func receive(_ note: PeerMessage, from sender: Origin, mark: Mark?, at now: Int64)
        -> [PeerMessage]
    {
        if case .groups(let map, let notes) = note {
            let checked = groups?.receive(notes, under: map, from: sender, at: now) { _ in mark }
            groups?.sendReceipts(upTo: checked ?? [:], to: sender, at: now)
            return []
        }
        var replies = common.receive(note, from: sender, at: now).map { [$0] } ?? []
        if case .check(let wanted) = note, let mark, mark >= wanted {
            replies.append(common.makeReceipt(upTo: mark, for: sender, at: now))
        }
        return replies
    }

    mutating func tick(at now: Int64, _ conditions: WriteLease.Conditions) -> [WriteLease.Output] {
        guard let number = groups?.mapNumber,
            let all = groups?.tick(
                at: now, cluster: conditions, horizon: Stamp(rawValue: 0),
                marks: { _ in conditions.marks })
        else { return common.tick(at: now, conditions: conditions) }
        var outputs: [WriteLease.Output] = all.overtaken.map { _ in .overtaken }
        outputs += all.fetch.sorted().map { .fetch(from: $0) }
        outputs += all.skipped.sorted().map { .skipped($0) }
        outputs += all.messages.sorted { $0.key < $1.key }.map {
            .send(.groups(map: number, $1), to: $0)
        }
        outputs += all.release.map { _ in .release }
        return outputs + all.acquire.map { _ in .acquire(hasMajority: true, afterMs: all.afterMs) }
    }
}
