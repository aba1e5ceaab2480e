/// A member's part in electing the planner. It is sent with each heartbeat.
///
/// Each member votes for the best one that it hears: a fit one, then the one that hears the most
/// members, then the one with the lowest origin. A majority of votes elects, so there is one planner
/// at most. The best member has them if it hears a majority, whichever links are cut.
public struct Ballot: Equatable, Sendable {
    /// The member has caught up, is well, and hears a majority.
    public var isFit: Bool
    /// 0: the member has not voted yet.
    var choice: Origin
    var heardCount: UInt8
    /// The silent members that `CLUSTER RESHARD` has given up on this member.
    public var givenUp: Set<Origin> = []

    public init(isFit: Bool, choice: Origin = 0, heardCount: UInt8 = 0) {
        self.isFit = isFit
        self.choice = choice
        self.heardCount = heardCount
    }

    /// `heard` has the ballots of the other members that this one hears.
    public init(of me: Origin, isFit: Bool, heard: [Origin: Ballot]) {
        let count = UInt8(clamping: heard.count)
        let ranks: [(Int, Int, Origin)] = heard.map {
            ($1.isFit ? 0 : 1, -Int($1.heardCount), $0)
        }
        let own = (isFit ? 0 : 1, -Int(count), me)
        self.init(
            isFit: isFit, choice: ranks.reduce(own) { $1 < $0 ? $1 : $0 }.2, heardCount: count)
    }

    /// Whether the member with this ballot is the planner.
    public func elects(_ me: Origin, heard: [Origin: Ballot], members: Int, flaw: Flaw? = nil)
        -> Bool
    {
        let isChosen = flaw == .twoPlanners ? heard.keys.allSatisfy { $0 > me } : choice == me
        let votes = heard.values.count { $0.choice == me || flaw == .twoPlanners }
        return isChosen && 2 * (votes + 1) > members
    }
}
