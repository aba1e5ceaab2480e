public import Keyspace

/// The records for which a copy is complete: if the copy lacks one of them, it was deleted.
///
/// A node that skips a part of the strong log misses the deletions in that part, and the copy's
/// source may have dropped their tombstones. So the copy replaces the node's agreed records, as a
/// snapshot does in Raft. See docs/internals/decisions/0070.
public struct CopyCoverage: Sendable {
    /// The source had applied the strong log up to this stamp when the copy began.
    public let stamp: Stamp
    /// The groups of spread tables that the source held, and that the receiver asked for.
    public let groups: GroupSet
    private let head: CopyHead
    private let receiverStamp: Stamp

    /// `receiverStamp` is that of the last proposal that the receiver has applied; nil if there is
    /// none. Returns nil if the source's log may lack that proposal. The receiver may then have the
    /// only copy of an acknowledged write.
    public init?(_ head: CopyHead, stamp: Stamp, history: LogHistory, receiverStamp: Stamp?) {
        if let receiverStamp, receiverStamp <= stamp, !history.includes(proposalAt: receiverStamp) {
            return nil
        }
        self.stamp = stamp
        self.head = head
        self.receiverStamp = receiverStamp ?? Stamp(rawValue: 0)
        groups = head.part?.whole ?? .all
    }

    /// The source's map; nil: it has none, and so holds everything.
    public var map: Placement? { head.part?.map }

    /// Whether the copy has the tables that are not spread, and with them the guards.
    public var hasUnspreadTables: Bool { !head.isGain }

    /// nil stands for the tables that are not spread.
    public func includes(group: Int?) -> Bool { group.map(groups.has) ?? hasUnspreadTables }

    /// Whether the source had got the write with this stamp when the copy began. `isDrafted`: the
    /// writes of such a record go through the strong log, although they have a member's stamp.
    public func includes(writeAt written: Stamp, isDrafted: Bool) -> Bool {
        guard written <= stamp else { return false }
        guard written.isPlain else { return true }
        // A later stamp may be that of a plain write, which a cut-off node took before it knew that
        // the table is strong.
        if isDrafted, written <= receiverStamp { return true }
        return written <= max(head.complete, head.cursors[written.origin]?.claim ?? head.complete)
    }
}
