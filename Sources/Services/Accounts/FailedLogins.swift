import Identity

/// Decides which failed logins get a log line. The line has the client's address, for the operator
/// and for tools that block attackers.
///
/// A flood of guesses must not fill the disk. So only the first failures of a minute get a line
/// each. One more line counts the rest of that minute.
@usableFromInline struct FailedLogins {
    /// At most 100,000 lines a week, about 12 MB.
    static let linesMax = 10
    @inlinable static var spanMs: UInt64 { 60_000 }

    @usableFromInline var startMs: UInt64 = 0
    private var lines = 0
    @usableFromInline var unlogged = 0

    /// When the summary of unlogged failures is due; nil if there are none.
    @inlinable var dueMs: UInt64? { unlogged > 0 ? startMs + Self.spanMs : nil }

    /// Whether this failure gets a line of its own. Call `takeUnloggedCount` first, so that the
    /// count of a finished minute is not delayed.
    mutating func shouldLogFailure(nowMs: UInt64) -> Bool {
        if nowMs >= startMs + Self.spanMs {
            startMs = nowMs
            lines = 0
        }
        if lines < Self.linesMax {
            lines += 1
            return true
        }
        unlogged += 1
        return false
    }

    /// How many failures had no line of their own; nil until their minute is over.
    mutating func takeUnloggedCount(nowMs: UInt64) -> Int? {
        guard let dueMs, dueMs <= nowMs else { return nil }
        defer { unlogged = 0 }
        return unlogged
    }
}

extension Logins.Verdict {
    /// Why a login failed, in one word. nil if it succeeded, or failed through no fault of the
    /// client.
    var failure: String? {
        switch self {
        case .wrongSecret: "wrong_secret"
        case .notAllowed: "not_allowed"
        case .throttled: "throttled"
        case .created, .accepted, .changed, .nameTaken, .emailTaken, .busy, .full: nil
        }
    }
}
