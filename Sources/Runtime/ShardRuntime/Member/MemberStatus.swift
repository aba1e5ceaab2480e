/// What the cluster thread has told this shard about the node. The shard keeps its own copy, because
/// the paths of all requests read it.
@usableFromInline struct MemberStatus {
    /// The first full copy of the records has not arrived yet.
    @usableFromInline private(set) var isNew: Bool
    /// Whether `ClusterExchange.notReadyReason` was set at its last change.
    private(set) var isNotReady = false
    /// How often the other members went on without this node's writes. No receipt confirms those.
    private(set) var overtakenCount = 0

    init(isNew: Bool) { self.isNew = isNew }

    mutating func didJoin(awaitsFirstCopy: Bool) { isNew = awaitsFirstCopy }
    mutating func didReceiveFirstCopy() { isNew = false }
    mutating func readinessDidChange(isReady: Bool) { isNotReady = !isReady }
    mutating func didGetOvertaken() { overtakenCount += 1 }
}
