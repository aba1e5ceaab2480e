import Cluster
import Keyspace

/// The lease of `LeaseTrial`'s queue on one node: the common one, or under a map that of group 0.
struct SimulatedLease {
    var common: WriteLease
    var groups: GroupLeases?

    init(common: WriteLease, groups: GroupLeases?) { (self.common, self.groups) = (common, groups) }

    func mayWrite(at now: Int64) -> Bool {
        guard let groups else { return common.isHere && now < common.leaseEndMs }
        return groups.number > 0 && now < groups.leaseEndMs(of: 0) ?? .min
    }

    func isOverdue(at now: Int64) -> Bool {
        groups?.isOverdue(at: now) ?? common.isOverdue(at: now)
    }

    mutating func doubt(at now: Int64) { groups?.doubt(at: now) ?? common.doubt(at: now) }

    mutating func want(at now: Int64) {
        groups?.want(0, anew: false, at: now) ?? common.want(anew: false, at: now)
    }

    mutating func arrived() -> Bool { groups?.arrived([0]).has(0) ?? common.arrived() }

    mutating func left() { groups?.left([0]) ?? common.left() }

    func check(_ mark: Mark) -> PeerMessage {
        groups.map { .groups(map: $0.number, [GroupNote(0, .check(mark))]) } ?? .check(mark)
    }

    /// `mark` is this node's place in the sender's chain. Returns the answers that are due at once.
    mutating func receive(_ note: PeerMessage, from sender: Origin, mark: Mark?, at now: Int64)
        -> [PeerMessage]
    {
        if case .groups(let map, let notes) = note {
            let checked = groups?.receive(notes, under: map, from: sender, at: now) { _ in mark }
            groups?.confirm(checked ?? [:], for: sender, at: now)
            return []
        }
        var answers = common.receive(note, from: sender, at: now).map { [$0] } ?? []
        if case .check(let wanted) = note, let mark, mark >= wanted {
            answers.append(common.receipt(mark, for: sender, at: now))
        }
        return answers
    }

    mutating func tick(at now: Int64, _ outlook: WriteLease.Outlook) -> [WriteLease.Output] {
        guard let number = groups?.number,
            let all = groups?.tick(
                at: now, outlook, horizon: Stamp(rawValue: 0), marks: { _ in outlook.marks })
        else { return common.tick(at: now, outlook) }
        var outputs: [WriteLease.Output] = all.overtaken.map { _ in .overtaken }
        outputs += all.fetch.sorted().map { .fetch(from: $0) }
        outputs += all.passedOver.sorted().map { .passedOver($0) }
        outputs += all.notes.sorted { $0.key < $1.key }.map {
            .send(.groups(map: number, $1), to: $0)
        }
        outputs += all.leave.map { _ in .leave }
        return outputs + all.arrive.map { _ in .arrive(hasMajority: true, afterMs: all.afterMs) }
    }
}
