import Keyspace
import Wire

/// Who sends the header sections that `HTTPHeadMemo` remembers. The same bytes have the same token in them,
/// so a plain read of a table that is not public needs no look at the token.
@safe struct SectionCallers: ~Copyable {
    private struct Caller: BitwiseCopyable {
        var section = HTTPHeadMemo.Section.none
        var asker = Asker.nobody
        var endsAtMs: Int64 = 0
        /// How many logins had ended when the token was checked.
        var ends = 0
    }

    private let callers: UnsafeMutablePointer<Caller>

    init() {
        unsafe callers = .allocate(capacity: HTTPHeadMemo.Section.count)
        unsafe callers.initialize(repeating: Caller(), count: HTTPHeadMemo.Section.count)
    }

    deinit { unsafe callers.deallocate() }

    mutating func remember(
        _ section: HTTPHeadMemo.Section, _ asker: Asker, endsAtMs: Int64, ends: Int
    ) {
        unsafe callers[section.entry] = Caller(
            section: section, asker: asker, endsAtMs: endsAtMs, ends: ends)
    }

    /// nil: nobody is known to send this section, or the token has ended, or perhaps its login.
    @inline(__always)
    func asker(_ section: HTTPHeadMemo.Section, nowMs: Int64, ends: Int) -> Asker? {
        let caller = unsafe callers + section.entry
        guard unsafe caller.pointee.section == section, unsafe nowMs < caller.pointee.endsAtMs,
            unsafe caller.pointee.ends == ends
        else { return nil }
        return unsafe caller.pointee.asker
    }
}

extension Shard {
    /// Who has sent the request that is being served: the next one with the same section is theirs, too.
    mutating func rememberCaller(_ credential: Credential) {
        guard let section = http.heads.section else { return }
        // Only the general path updates an API key's `last_used_at`, so it runs every ten seconds.
        http.callers.remember(
            section, credential.asker, endsAtMs: min(credential.endsAtMs, turn.wallMs + 10_000),
            ends: accounts.authenticator.ends)
    }
}
