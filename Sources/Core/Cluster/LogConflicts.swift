public import Keyspace

/// What `LogConflicts` needs to know of a record or a tombstone.
public struct RecordVersion: Sendable {
    public var stamp: Stamp
    public var isLog: Bool
    /// 0: it never expires.
    public var expiresAt: Int64

    public init(stamp: Stamp, isLog: Bool, expiresAt: Int64 = 0) {
        self.stamp = stamp
        self.isLog = isLog
        self.expiresAt = expiresAt
    }

    /// Whether this is a log that a later write of another kind would replace before it expires.
    public func isLiveLog(replacedBy write: RecordVersion) -> Bool {
        isLog && !write.isLog && stamp < write.stamp
            && (expiresAt == 0 || expiresAt > write.stamp.milliseconds)
    }
}

/// The keys on which a strong log has met an eventual write with a later stamp.
///
/// A node may not know yet that a key holds a log. It then runs a PUT or a DELETE as an eventual
/// write, whose later stamp would replace committed entries everywhere. But the same write is right
/// after a committed delete, which this node may not have read yet. Only the end of the strong log
/// tells the two apart. If the log still exists there, its head gets a new stamp, and so wins on
/// all nodes. Until then, the node drafts nothing else on that key.
public struct LogConflicts<Name: Hashable> {
    /// What a node proposes for a conflict.
    public enum Resolution: Equatable, Sendable {
        case nothing
        /// The head that the node has, with a stamp after this one.
        case ownHead(after: Stamp)
        /// This head, with a stamp after that one.
        case head(Entry, after: Stamp)
        /// The log is gone, so the write that was kept out counts.
        case write(Entry)
        /// The node has seen only an edit. The member that has made it proposes the head.
        case wait
    }

    private struct Conflict {
        /// A write that was not merged, because the log is here.
        var write: Entry?
        /// The last committed head or edit, which lost because the write was here first.
        var head: Entry?
    }

    private var conflicts: [Name: Conflict] = [:]

    public init() {}

    public var isEmpty: Bool { conflicts.isEmpty }

    public func contains(_ name: Name) -> Bool { conflicts[name] != nil }

    /// Call before an entry of a table with strong logs is merged. False: it must not be merged.
    public mutating func admitForMerge(
        _ entry: Entry, version incoming: RecordVersion, over own: RecordVersion, for name: Name
    ) -> Bool {
        switch entry.route {
        case .chain:
            guard own.isLiveLog(replacedBy: incoming) else { return true }
            if conflicts[name]?.write?.stamp ?? own.stamp < entry.stamp {
                conflicts[name, default: Conflict()].write = entry
            }
            return false
        case .strongLog:
            let loses = incoming.isLiveLog(replacedBy: own)
            let isOutdated = conflicts[name]?.head.map { $0.stamp > entry.stamp } ?? false
            if !isOutdated, loses || contains(name) {
                conflicts[name, default: Conflict()].head = loses ? entry : nil
            }
            return true
        case .regrouping: return true
        }
    }

    /// Call in a draft. `own` is the node's record at the end of the strong log; nil if there is
    /// none, or if the table's logs are no longer strong.
    public func resolution(for name: Name, own: RecordVersion?) -> Resolution {
        guard let conflict = conflicts[name] else { return .nothing }
        if let own, own.isLog {
            guard let write = conflict.write, write.stamp > own.stamp else { return .nothing }
            let isReplaced = own.isLiveLog(
                replacedBy: RecordVersion(stamp: write.stamp, isLog: false))
            return isReplaced ? .ownHead(after: write.stamp) : .write(write)
        }
        if let head = conflict.head, let own {
            return head.isSplice ? .wait : .head(head, after: own.stamp)
        }
        return conflict.write.map(Resolution.write) ?? .nothing
    }

    /// The newest stamp in a conflict. A conflict that has changed since its draft needs another.
    public func newestStamp(for name: Name) -> Stamp? {
        conflicts[name].flatMap { [$0.write?.stamp, $0.head?.stamp].compactMap(\.self).max() }
    }

    public mutating func remove(_ name: Name) { conflicts[name] = nil }
}
