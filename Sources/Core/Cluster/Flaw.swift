/// Deliberate bugs that the simulator enables one at a time, to prove that it detects them. A real
/// node never sets one.
public enum Flaw: String, CaseIterable, Sendable {
    /// A batch leaves the queue of unstored changes when it is sent, not when it is stored.
    case pointerMovesEarly = "pointer-moves-early"
    /// A live message is applied although an earlier one is missing.
    case gapIgnored = "gap-ignored"
    /// Changes that a member lost in a crash are not sent back to it.
    case lostTailIgnored = "lost-tail-ignored"
    /// Tombstones are dropped as soon as this node has everything, whatever the others have.
    case tombstonesDropEarly = "tombstones-drop-early"
    /// After a crash, a stamp may be issued a second time.
    case stampsReused = "stamps-reused"
    /// An old copy is merged, although it lacks deletes whose tombstones are already dropped.
    case oldCopyMerged = "old-copy-merged"
    /// The last entry to arrive wins, whatever its stamp.
    case mergedByArrival = "merged-by-arrival"
    /// A node assumes that all members could apply its splices.
    case spliceUnconfirmed = "splice-unconfirmed"
    /// The later stamp always wins, even that of a plain write against a write of the strong log.
    case rankIgnored = "rank-ignored"
    /// Tombstones from the strong log are dropped at the horizon, although later plain writes that
    /// lost to them can still arrive again.
    case agreedTombstonesDropEarly = "agreed-tombstones-drop-early"
    /// A node accepts a batch, and moves its cursor, although the batch omits entries of its
    /// groups.
    case maskUnchecked = "mask-unchecked"
    /// A node gains a group from a replica that lacks changes which the node has skipped.
    case gainWithoutCover = "gain-without-cover"
    /// A node reports a gained group as whole before the copy is on its disk.
    case readyBeforeSync = "ready-before-sync"
    /// A node gains a group without first deleting its old records of that group.
    case leftoversKept = "leftovers-kept"
    /// The horizon moves, and tombstones are dropped, while a group is copied.
    case tombstonesDropInCopy = "tombstones-drop-in-copy"
    /// A node deletes records of a group that has left, although it may be the only one to have
    /// them.
    case sweptAboveHorizon = "swept-above-horizon"
    /// A strong write is acknowledged when it is proposed, not when a majority has it.
    case repliedEarly = "answered-early"
    /// A strong read is answered from this node's own state.
    case readsOwnState = "reads-own-state"
    /// A missing reply from the engine is treated as a refusal.
    case unknownTakenForRefused = "unknown-taken-for-refused"
    /// A node does not recognise its own stored proposal after the reply was lost.
    case ownMessageNotKnown = "own-message-not-known"
    /// A subject is trimmed up to the messages that all members have applied, even if they have not
    /// synced them.
    case trimmedUnsynced = "trimmed-unsynced"
    /// A node compares no positions and no hashes, so it goes on after NATS has lost its tail.
    case sequenceTrusted = "sequence-trusted"
    /// A node applies the last message of the strong log although another member is ahead of it.
    case appliedUnconfirmed = "applied-unconfirmed"
    /// A forwarded write that got no reply goes to the next replica.
    case writeForwardedTwice = "write-passed-twice"
    /// A node becomes the write leader without a majority.
    case minorityDecides = "minority-decides"
    /// A node becomes the write leader while the lease of a silent one still lasts.
    case leaseIgnored = "lease-ignored"
    /// A node becomes the leader although it lacks changes of a silent member that another one has.
    case absentChangesIgnored = "absent-changes-ignored"
    /// The stamps of a new write leader may be lower than those of a silent former one.
    case formerStampsIgnored = "former-stamps-ignored"
    /// A receipt confirms a write although another write leader has gone on without that write.
    case overtakenIgnored = "overtaken-ignored"
    /// A feed changes its source, and its subscribers get no `reset`.
    case feedGapSilent = "feed-gap-silent"
    /// A grant counts although it was given under another map.
    case leaseByOldMap = "home-by-old-map"
    /// A node drafts a strong request of a group that it held under an earlier map.
    case draftsByOldMap = "drafts-by-old-map"
    /// A member acts as the planner if it reaches no member with a lower origin, whatever the
    /// votes.
    case twoPlanners = "two-planners"
}
