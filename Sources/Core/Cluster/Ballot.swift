/// A member's part in electing the planner. It is sent with each heartbeat.
///
/// Each member votes for the best one that it can reach: a ready one, then the one that reaches the
/// most members, then the one with the lowest origin. A majority of votes elects, so there is one
/// planner at most. The best member wins if it reaches a majority, whichever links are cut.
public struct Ballot: Equatable, Sendable {
    /// The member has caught up, is healthy, and reaches a majority.
    public var isReady: Bool
    /// 0: the member has not voted yet.
    var choice: Origin
    var reachableCount: UInt8
    /// The silent members that `CLUSTER RESHARD` has given up on this member.
    public var givenUp: Set<Origin> = []

    public init(isReady: Bool, choice: Origin = 0, reachableCount: UInt8 = 0) {
        self.isReady = isReady
        self.choice = choice
        self.reachableCount = reachableCount
    }

    /// `reachable` has the ballots of the other members that this one can reach.
    public init(of me: Origin, isReady: Bool, reachable: [Origin: Ballot]) {
        let count = UInt8(clamping: reachable.count)
        let ranks: [(Int, Int, Origin)] = reachable.map {
            ($1.isReady ? 0 : 1, -Int($1.reachableCount), $0)
        }
        let own = (isReady ? 0 : 1, -Int(count), me)
        self.init(
            isReady: isReady, choice: ranks.reduce(own) { $1 < $0 ? $1 : $0 }.2,
            reachableCount: count)
    }

    /// Whether the member with this ballot is the planner.
    public func electsAsPlanner(
        _ me: Origin, reachable: [Origin: Ballot], members: Int, flaw: Flaw? = nil
    )
        -> Bool
    {
        let isChosen = flaw == .twoPlanners ? reachable.keys.allSatisfy { $0 > me } : choice == me
        let votes = reachable.values.count { $0.choice == me || flaw == .twoPlanners }
        return isChosen && 2 * (votes + 1) > members
    }
}
