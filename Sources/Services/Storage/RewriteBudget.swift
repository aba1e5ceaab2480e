import Keyspace

/// Bounds the rewrites of inboxes in work that can't stop between two writes.
///
/// A write of a few bytes may rewrite 2 MiB, and no estimate foresees that. A loop that can stop
/// asks a `StepBudget`. But a MULTI, a script or an XDEL with many ids has to go on. So once it has
/// used up this budget, its further writes leave their holes to a later write.
struct RewriteBudget {
    /// The writes that share a budget.
    enum Scope: Equatable {
        case transaction(UInt64)
        /// A request in a draft is no transaction of the journal. But a draft ends before its
        /// writer has used up this budget, unless a single request does that.
        case draft(turnStartNs: UInt64, writer: Principal)
    }

    private static var bytesMax: Int { 1 << 20 }

    private var last: Scope?
    private var spentBytes = 0

    @inline(always)
    func isUsedUp(in scope: @autoclosure () -> Scope?) -> Bool {
        spentBytes >= Self.bytesMax && scope() == last
    }

    mutating func spend(_ bytes: Int, in scope: Scope) {
        if scope != last { spentBytes = 0 }
        spentBytes += bytes
        last = scope
    }
}
