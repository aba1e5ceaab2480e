/// What an inbox has now. It explains the lines that the node has refused as too old.
///
/// That refusal does not prove that an earlier import has stored the line. A new notification that
/// arrives before the import causes it too, and then the user's history is lost.
struct InboxContents {
    struct Entry {
        let identity: EntryIdentity
        let timeMs: Int64
    }

    enum Verdict {
        case present
        /// It is older than what `keep` and `keep_for` leave.
        case dropped
        /// A later entry has shut it out, or it was removed after an earlier import. An inbox keeps
        /// no list of its removals, so nothing tells the two apart.
        case missing
    }

    /// Newest first.
    let entries: [Entry]

    /// An id counts in a newer version too. Equal values are common, so their time must match.
    func has(_ line: ImportPlan.Entry) -> Bool {
        entries.contains { entry in
            guard entry.identity == line.identity else { return false }
            return line.identity.isID
                ? entry.timeMs >= line.givenTimeMs : entry.timeMs == line.timeMs
        }
    }

    func judge(_ line: ImportPlan.Entry, limits: InboxLimits) -> Verdict {
        if has(line) { return .present }
        let newerCount = entries.count { $0.timeMs > line.timeMs }
        return limits.drops(timeMs: line.timeMs, newerCount: newerCount) ? .dropped : .missing
    }
}
