public import Keyspace
public import Pools

/// What has happened to a key since a hook last sent it. It has no value: that is read when the
/// event is sent.
public struct HookEvent: Equatable, Sendable {
    /// The entries of a log that follow `after`, up to `end`.
    public struct Entries: Equatable, Sendable {
        public var after: LogOffset
        public var end: LogOffset
        /// At least as many as there are, without the muted ones. A push hook sends only the last `count`.
        public var count: Int
        /// Whether `Closed` follows them.
        public var closes: Bool
        /// Muted entries may lie among them, so not every offset names one that `count` includes.
        public var mayHaveMuted: Bool
        public var skipped = SkippedEntries()

        public init(
            after: LogOffset, end: LogOffset, count: Int, closes: Bool, mayHaveMuted: Bool = false
        ) {
            self.after = after
            self.end = end
            self.count = count
            self.closes = closes
            self.mayHaveMuted = mayHaveMuted
        }

        /// Drops the entries up to an offset, of which `counted` are in `count`. False: nothing is left.
        mutating func dropEntries(upTo offset: LogOffset, counted: Int = 1) -> Bool {
            if offset > after { (after, count) = (offset, max(1, count - counted)) }
            if after >= end { count = 0 }
            return count > 0 || closes
        }
    }

    public var kind: Change.Kind
    /// `Record.revision` after an update, and otherwise the stamp of the change.
    public var revision: UInt64
    public var version: UInt64
    public var entries: Entries?

    public init(_ kind: Change.Kind, revision: UInt64, version: UInt64, entries: Entries? = nil) {
        self.kind = kind
        self.revision = revision
        self.version = version
        self.entries = entries
    }

    /// How many requests it takes.
    var requestCount: Int { entries.map { max(1, $0.count + ($0.closes ? 1 : 0)) } ?? 1 }

    /// A key's newest state replaces the one before. Entries of a log add up.
    mutating func merge(_ later: HookEvent) {
        let earlier = entries
        self = later
        guard let earlier, let next = later.entries else { return }
        entries = Entries(
            after: min(earlier.after, next.after), end: max(earlier.end, next.end),
            count: earlier.count
                + (next.end > earlier.end || next.after < earlier.after
                    ? next.count : 0),
            closes: next.closes || (earlier.closes && next.count == 0),
            // A change with only muted entries has no trigger, and so leaves a gap.
            mayHaveMuted: earlier.mayHaveMuted || next.mayHaveMuted || next.after > earlier.end
                || earlier.after > next.end)
        entries?.skipped = earlier.skipped
    }
}

/// The entries that a hook has passed because they were replaced while pending. Their quiet
/// replacements are pending in their place.
public struct SkippedEntries: Equatable, Sendable {
    /// No pool counts them. If there are more, all later entries count as skipped, so a quiet one may
    /// be sent without need.
    private static let countMax = 16

    /// In ascending order.
    let offsets: [LogOffset]

    public init(_ offsets: [LogOffset] = []) {
        self.offsets = Array(offsets.sorted().prefix(Self.countMax))
    }

    public func contains(_ offset: LogOffset) -> Bool {
        offsets.contains(offset)
            || offsets.count == Self.countMax && offset > offsets[Self.countMax - 1]
    }
}

/// A committed change that may have hooks.
public struct HookTrigger: Sendable {
    public var subject: Subject
    public var event: HookEvent
    /// The number of the record's owner.
    public var owner: UInt32
    /// Whose turn it takes, and whose share it fills.
    public var tenant: Tenant
    /// A scan for the changes since this time finds all of this one.
    public var sinceMs: Int64
    public var stamp: Stamp
    /// When the record expired, if it has.
    public var expiry: Stamp?
    /// A scan has found it, so it may be older than a hook.
    public var isFromScan: Bool

    public init(
        _ subject: Subject, _ event: HookEvent, owner: UInt32, stamp: Stamp, expiry: Stamp?,
        isFromScan: Bool
    ) {
        self.subject = subject
        self.event = event
        self.owner = owner
        self.stamp = stamp
        self.expiry = expiry
        self.isFromScan = isFromScan
        tenant = .user(owner)
        sinceMs = (expiry ?? stamp).milliseconds
    }
}
