/// Decides whether a node that belongs to no cluster founds one, joins one, or waits. The host asks
/// each address in the option `JOIN`, makes a `JoinList` of the answers, and calls `nextStep`.
///
/// A silent node may hold the cluster's data. So an empty node founds a cluster only when every
/// node has answered. Otherwise a first node that has lost its disk would found a second cluster.
public struct JoinList: Sendable {
    public enum Verdict: Equatable, Sendable {
        /// The address leads to this node itself.
        case me
        /// The node has no data. `first` is the first address in that node's own `JOIN`.
        case empty(first: String)
        /// The node has data, and runs alone.
        case single
        case member
        /// The node does not answer, or has not proved that it knows CLUSTER_SECRET.
        case unknown(reason: String)
    }

    public enum Step: Equatable, Sendable {
        /// The node starts as a single node, which the others then join.
        case found
        case join(anyOf: [String])
        case wait(for: [String], reason: String)
        /// This node has data of its own, so it must not join the others.
        case refuse
    }

    private let nodes: [(address: String, verdict: Verdict)]

    /// The nodes are in the order of the list.
    public init(_ nodes: [(address: String, verdict: Verdict)]) { self.nodes = nodes }

    public var ownAddress: String? { addresses(with: .me).first }

    public func nextStep(hasData: Bool) -> Step {
        let members = addresses(with: .member)
        let singles = addresses(with: .single)
        if hasData {
            guard members.isEmpty, singles.isEmpty else { return .refuse }
            return ownAddress != nil ? .found : waitForUnknown ?? .refuse
        }
        if !members.isEmpty { return .join(anyOf: members) }
        if singles.count > 1 {
            return .wait(
                for: singles, reason: "each runs alone with its own data: empty all but one")
        }
        if singles.isEmpty { return waitForUnknown ?? stepAmongEmptyNodes }
        // A node that runs alone can take in only one other at a time. So the empty nodes join in
        // the order of their addresses, which is the same on all nodes even if their lists differ.
        for case (let address, .empty) in nodes where address < ownAddress ?? "" {
            return .wait(for: [address], reason: "it joins first")
        }
        return .join(anyOf: singles)
    }

    private var stepAmongEmptyNodes: Step {
        // Two addresses lead to this node. One may be a name that resolves wrongly, and really
        // belongs to a node with data.
        guard addresses(with: .me).count <= 1 else {
            return .wait(
                for: addresses(with: .me), reason: "each leads to this node: correct the list")
        }
        let first = nodes[0]
        for case (let address, .empty(let theirs)) in nodes where theirs != first.address {
            return .wait(
                for: [address],
                reason: "its JOIN begins with \(theirs): give all nodes the same list")
        }
        if first.verdict == .me { return .found }
        return .wait(for: [first.address], reason: "the first node of the list founds the cluster")
    }

    private var waitForUnknown: Step? {
        var silent: [String] = []
        var reasons: [String] = []
        for case (let address, .unknown(let reason)) in nodes {
            silent.append(address)
            reasons.append(reason)
        }
        return silent.isEmpty ? nil : .wait(for: silent, reason: reasons.joined(separator: "; "))
    }

    private func addresses(with verdict: Verdict) -> [String] {
        nodes.filter { $0.verdict == verdict }.map(\.address)
    }
}
