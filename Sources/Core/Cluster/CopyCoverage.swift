public import Keyspace

/// Decides which of its own records a node must delete because a copy does not contain them. If the
/// copy covers a record and yet lacks it, the record was deleted.
///
/// A node that skips a part of the strong log misses the deletions in that part, and the copy's
/// source may have dropped their tombstones. So the copy replaces the node's records from the
/// strong log, as a snapshot replaces a follower's state in Raft. The host deletes a record only if
/// both `includes` methods return true. See docs/internals/decisions/0070.
public struct CopyCoverage: Sendable {
    /// The source had applied the strong log up to this stamp when the copy began.
    public let stamp: Stamp
    /// The groups of spread tables that the source held, and that the receiver asked for.
    public let groups: GroupSet
    private let head: CopyHead
    private let receiverStamp: Stamp

    /// `receiverStamp` is the stamp of the last proposal that the receiver has applied, if any.
    /// Returns nil if the source's log may lack that proposal. The receiver must then delete
    /// nothing, because it may be the only node that has an acknowledged write.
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

    /// Whether the copy covers a group. Pass nil for the tables that are not spread.
    public func includes(group: Int?) -> Bool { group.map(groups.has) ?? hasUnspreadTables }

    /// Whether the source had received the write with this stamp when the copy began. `isDrafted`
    /// says that the record's writes go through the strong log although they have a member's stamp,
    /// as in a strong table.
    public func includes(writeAt written: Stamp, isDrafted: Bool) -> Bool {
        guard written <= stamp else { return false }
        guard written.isPlain else { return true }
        // Trust `isDrafted` only up to `receiverStamp`. A later write may be a plain one, which a
        // cut-off node accepted before it knew that the table is strong.
        if isDrafted, written <= receiverStamp { return true }
        return written <= max(head.complete, head.cursors[written.origin]?.claim ?? head.complete)
    }
}
