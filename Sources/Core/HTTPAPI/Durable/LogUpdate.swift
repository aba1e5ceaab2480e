public import Keyspace

/// One write to a log, without its new entries. Unlike `LogWrite`, which explains the fields, it
/// owns its bytes.
public struct LogUpdate {
    public var creates = true
    public var contentType: [UInt8] = []
    public var start = LogOffset.zero
    public var note: [UInt8]?
    public var expiry = Expiry.keep
    public var idleMs: Int64?
    public var retention: LogRetention?
    public var trim: LogTrim?
    public var closes = false
    public var status: UInt64?
    /// The step's value holds entries of another log, from `LentKey.copyEntries`.
    public var copiesValue = false
    public var copiedThrough: LogOffset?
    /// It goes with at most one entry.
    public var change = EntryChange.none
    /// No hook sends the new entries.
    public var isMuted = false
    /// The side records that get the log's new end, in the same transaction.
    public var markers: [AppendMarker] = []
    public var isTrial = false

    /// A write that changes nothing but renews a sliding expiry.
    public init() {}
}

/// A side record that remembers an append. `chargesWriter`: a new one belongs to the writer, and
/// not to the log's owner.
public typealias AppendMarker = (name: [UInt8], last: LastAppend, chargesWriter: Bool)
