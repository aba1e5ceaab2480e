public import Keyspace
public import Wire

/// Caches the identity for each header section in `HTTPHeadMemo`. Identical sections contain the
/// same token, so a plain read of a non-public table can skip the token check.
@safe public struct SectionCallers: ~Copyable {
    @usableFromInline struct Caller: BitwiseCopyable {
        @usableFromInline var section = HTTPHeadMemo.Section.none
        @usableFromInline var asker = Asker.nobody
        @usableFromInline var endsAtMs: Int64 = 0
        /// The number of revocations at the time when the token was checked.
        @usableFromInline var ends = 0
        /// See `Shard.hasLocalHead`. Only forwarded reads need it, so it is false with a single shard.
        @usableFromInline var hasLocalHead = false
    }

    /// An entry expires after this time, so that the general path updates a key's `last_used_at`.
    @inlinable public static var keptMs: Int64 { 10_000 }

    @usableFromInline let callers: UnsafeMutablePointer<Caller>

    public init() {
        unsafe callers = .allocate(capacity: HTTPHeadMemo.Section.count)
        unsafe callers.initialize(repeating: Caller(), count: HTTPHeadMemo.Section.count)
    }

    deinit { unsafe callers.deallocate() }

    public mutating func remember(
        _ section: HTTPHeadMemo.Section, _ asker: Asker, endsAtMs: Int64, ends: Int,
        hasLocalHead: Bool
    ) {
        unsafe callers[section.entry] = Caller(
            section: section, asker: asker, endsAtMs: endsAtMs, ends: ends,
            hasLocalHead: hasLocalHead)
    }

    /// nil: the section has no cached identity, its token has expired, or its login may have been
    /// revoked.
    @inlinable @inline(__always)
    public func asker(_ section: HTTPHeadMemo.Section, nowMs: Int64, ends: Int) -> Asker? {
        let caller = unsafe callers + section.entry
        guard unsafe caller.pointee.section == section, unsafe nowMs < caller.pointee.endsAtMs,
            unsafe caller.pointee.ends == ends
        else { return nil }
        return unsafe caller.pointee.asker
    }

    /// Valid only for a section that has an `asker`.
    @inlinable
    public func hasLocalHead(_ section: HTTPHeadMemo.Section) -> Bool {
        unsafe callers[section.entry].hasLocalHead
    }
}
