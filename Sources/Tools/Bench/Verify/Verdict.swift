/// The outcome for one promise, as tables and `--json` write it.
enum Verdict: String {
    case pass = "PASS"
    /// It is met, but under less than the promised load.
    case part = "PART"
    case fail = "FAIL"
    /// It is not met, but the generator was the limit.
    case unjudged = "NONE"
    /// A smoke run has lost no work.
    case ran
}
