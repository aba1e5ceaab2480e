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
        /// An earlier import has got past it, so somebody has removed it since.
        case removed
        /// It may have been removed, but a newer notification may also have come first.
        case unknown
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

    /// Judges the lines of this inbox, from its oldest on.
    ///
    /// `version` is the log's, which rises with each append, removal and mark. So it limits how many
    /// entries can have come and gone.
    func judge(_ lines: ArraySlice<ImportPlan.Entry>, limits: InboxLimits, version: Int)
        -> [Verdict]
    {
        // A line that is there with its own time shows how far an import has got.
        let reachedMs =
            lines.last { line in
                entries.contains { $0.timeMs == line.timeMs && $0.identity == line.identity }
            }?.timeMs ?? 0
        let verdicts: [Verdict] = lines.map { line in
            if has(line) { return .present }
            let newerCount = entries.count { $0.timeMs > line.timeMs }
            if limits.drops(timeMs: line.timeMs, newerCount: newerCount) { return .dropped }
            return line.timeMs < reachedMs ? .removed : .unknown
        }
        let goneCount = verdicts.count { $0 == .removed || $0 == .unknown }
        // Each took an append and a removal. Only a full inbox loses entries without a removal.
        let versionsEach = version > limits.keep ? 1 : 2
        if entries.count + goneCount * versionsEach <= version { return verdicts }
        return verdicts.map { $0 == .removed || $0 == .unknown ? .missing : $0 }
    }
}
