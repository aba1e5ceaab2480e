public import Keyspace
public import Safety
public import Wire

/// Caches the identity for each header section in `HTTPHeadCache`. Equal sections contain the
/// same token, so a later request can skip the token check.
public struct CallerCache: ~Copyable {
    @usableFromInline struct Entry: BitwiseCopyable {
        @usableFromInline var section = HTTPHeadCache.Section.none
        @usableFromInline var caller = Caller.nobody
        @usableFromInline var endsAtMs: Int64 = 0
        /// The part of `Authorization.isLocalRequest` that the header fields decide. Only forwarded
        /// reads need it, so it is false with a single shard.
        @usableFromInline var hasLocalHeaders = false
    }

    /// An entry expires after this time, so that the general path updates a key's `last_used_at`.
    @inlinable public static var lifetimeMs: Int64 { 10_000 }

    @usableFromInline let callers: ImmortalArray<Entry>

    /// Each shard makes one, and keeps it until the process ends.
    public init() {
        callers = ImmortalArray(count: HTTPHeadCache.Section.count) { _ in Entry() }
    }

    public mutating func store(
        _ section: HTTPHeadCache.Section, caller: Caller, endsAtMs: Int64, hasLocalHeaders: Bool
    ) {
        callers[section.entry] = Entry(
            section: section, caller: caller, endsAtMs: endsAtMs,
            hasLocalHeaders: hasLocalHeaders)
    }

    /// nil: the section has no cached identity, its token has expired, or its login may have been
    /// revoked.
    @inlinable @inline(__always)
    public func caller(for section: HTTPHeadCache.Section, nowMs: Int64, revocationCount: Int)
        -> Caller?
    {
        let known = callers[section.entry]
        guard known.section == section, nowMs < known.endsAtMs,
            known.caller.checkedAt >= revocationCount
        else { return nil }
        return known.caller
    }

    /// Valid only for a section that has a `caller`.
    @inlinable
    public func hasLocalHeaders(_ section: HTTPHeadCache.Section) -> Bool {
        callers[section.entry].hasLocalHeaders
    }
}
