/// A member's vote in the election of the planner, the one member that makes the next map. Each
/// heartbeat carries it. Without an election, the two ends of a broken link would undo each other's
/// maps.
///
/// Each member votes for the best member that it can reach, itself included. It prefers a ready
/// member, then the one that reaches the most members, then the lowest origin. The planner needs
/// the votes of a majority, so there is at most one. If the best member reaches a majority, it
/// wins, whichever other links are broken.
public struct Ballot: Equatable, Sendable {
    /// The member has caught up, is healthy, and reaches a majority.
    public var isReady: Bool
    /// The member that gets the vote; 0 if there is no vote yet.
    var choice: Origin
    var reachableCount: UInt8
    /// The members that were silent when this member received `CLUSTER RESHARD`. The planner moves
    /// their groups away without waiting any longer.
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
