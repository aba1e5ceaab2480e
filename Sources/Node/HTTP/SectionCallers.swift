import Keyspace
import Wire

/// Caches the identity for each header section in `HTTPHeadMemo`. Identical sections contain the
/// same token, so a plain read of a non-public table can skip the token check.
@safe struct SectionCallers: ~Copyable {
    private struct Caller: BitwiseCopyable {
        var section = HTTPHeadMemo.Section.none
        var asker = Asker.nobody
        var endsAtMs: Int64 = 0
        /// The number of revocations at the time when the token was checked.
        var ends = 0
        /// See `Shard.hasLocalHead`. Only forwarded reads need it, so it is false with a single shard.
        var hasLocalHead = false
    }

    /// An entry expires after this time, so that the general path updates a key's `last_used_at`.
    static var keptMs: Int64 { 10_000 }

    private let callers: UnsafeMutablePointer<Caller>

    init() {
        unsafe callers = .allocate(capacity: HTTPHeadMemo.Section.count)
        unsafe callers.initialize(repeating: Caller(), count: HTTPHeadMemo.Section.count)
    }

    deinit { unsafe callers.deallocate() }

    mutating func remember(
        _ section: HTTPHeadMemo.Section, _ asker: Asker, endsAtMs: Int64, ends: Int,
        hasLocalHead: Bool
    ) {
        unsafe callers[section.entry] = Caller(
            section: section, asker: asker, endsAtMs: endsAtMs, ends: ends,
            hasLocalHead: hasLocalHead)
    }

    /// nil: the section has no cached identity, its token has expired, or its login may have been
    /// revoked.
    @inline(__always)
    func asker(_ section: HTTPHeadMemo.Section, nowMs: Int64, ends: Int) -> Asker? {
        let caller = unsafe callers + section.entry
        guard unsafe caller.pointee.section == section, unsafe nowMs < caller.pointee.endsAtMs,
            unsafe caller.pointee.ends == ends
        else { return nil }
        return unsafe caller.pointee.asker
    }

    /// Valid only for a section that has an `asker`.
    func hasLocalHead(_ section: HTTPHeadMemo.Section) -> Bool {
        unsafe callers[section.entry].hasLocalHead
    }
}

extension Shard {
    /// Caches the identity of the current request for later requests with the same header section.
    mutating func rememberCaller(_ credential: Credential, of request: borrowing Request) {
        guard let section = http.heads.section else { return }
        http.callers.remember(
            section, credential.asker,
            endsAtMs: min(credential.endsAtMs, turn.wallMs + SectionCallers.keptMs),
            ends: accounts.authenticator.ends,
            hasLocalHead: unsafe state.pointee.shardCount > 1 && hasLocalHead(request))
    }
}
