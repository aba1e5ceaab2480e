public import Cluster

extension Flaw {
    /// Runs the trial that has to notice this flaw. Without `isPlanted`, the same storm runs with
    /// all rules in place.
    public func runTrial(seed: UInt64, isPlanted: Bool = true) throws(Finding) {
        let flaw = isPlanted ? self : nil
        switch self {
        case .pointerMovesEarly, .gapIgnored, .lostTailIgnored, .tombstonesDropEarly, .stampsReused,
            .oldCopyMerged, .mergedByArrival, .spliceUnconfirmed:
            _ = try EventualTrial.run(seed: seed, flaw: flaw)
        case .rankIgnored, .agreedTombstonesDropEarly:
            _ = try EventualTrial.run(seed: seed, flaw: flaw, ordersTables: true)
        case .maskUnchecked, .gainWithoutCover, .readyBeforeSync, .leftoversKept,
            .tombstonesDropInCopy, .sweptAboveHorizon, .twoPlanners:
            _ = try SpreadTrial.run(seed: seed, flaw: flaw)
        case .repliedEarly, .readsOwnState, .unknownTakenForRefused, .ownMessageNotKnown,
            .trimmedUnsynced:
            _ = try StrongTrial.run(seed: seed, flaw: flaw)
        case .sequenceTrusted, .appliedUnconfirmed:
            _ = try StrongTrial.run(seed: seed, flaw: flaw, losesTail: true)
        case .writeForwardedTwice: _ = try ForwardTrial.run(seed: seed, flaw: flaw)
        case .minorityDecides, .leaseIgnored, .absentChangesIgnored, .formerStampsIgnored,
            .overtakenIgnored:
            _ = try LeaseTrial.run(seed: seed, flaw: flaw)
        case .feedGapSilent: try FeedTrial.run(seed: seed, flaw: flaw)
        case .leaseByOldMap: _ = try LeaseTrial.run(seed: seed, flaw: flaw, isSpread: true)
        case .draftsByOldMap: _ = try StrongTrial.run(seed: seed, flaw: flaw, isSpread: true)
        }
    }
}
