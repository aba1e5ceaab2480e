import Pools
import Storage
import Buffers
import Keyspace
import Wire

/// Renders the long records of outcomes, within the limits of `Store.render`.
extension Shard {
    /// Measures the long record of an outcome. If the work has changed nothing, this also makes the
    /// text, or postpones the work.
    @inline(never)
    mutating func renderLongRecord(_ outcome: inout Outcome, of work: TableWork) {
        guard let (form, record) = unsafe outcome.renderedRecord else { return }
        let isRead = work.kind == .get || outcome.status == .preconditionFailed
        let mayWait = isRead && !work.isDraft
        let shown = outcome
        let owners = store.owners
        switch unsafe store.render(
            form, record: record, of: work.table,
            as: work.isHead ? .lengthOnly : mayWait ? .text(for: outcome.tenant) : .exactLength,
            mayWait: mayWait,
            measure: { unsafe shown.bodyByteCount(owners) },
            write: { unsafe shown.writeBody(owners, into: &$0) })
        {
        case .length(let count) where work.isHead:
            outcome.body = .none
            outcome.extras.headLength = UInt32(count)
        case .length(let count): outcome.knownCount = UInt32(count)
        case .text(let text): outcome.knownCount = UInt32(text.count)
        case .later: outcome = .later
        case .tooLong where work.kind == .get:
            outcome = .error(
                .contentTooLarge,
                "The value is too large to be shown as JSON: read it in parts with a Redis client")
        case .tooLong: outcome.body = unsafe .withoutValue(record)
        }
    }

    /// Whether a PATCH can run now. It reads the whole value, and its reply can't be refused once
    /// the write has happened.
    mutating func hasMemoryToPatch(_ record: Record, for work: TableWork, of tenant: Tenant) -> Bool
    {
        guard unsafe record.mayBeLongText, unsafe !store.hasTooManyParts(record) else {
            return true
        }
        if !work.isDraft, replyMemory.isRenderBudgetSpent() { return false }
        let count = unsafe record.valueCount + work.valueCount
        return unsafe store.hasMemory(
            forText: min(count, store.textBytesMax(isCopied: record.kind == .json)), of: tenant)
    }
}
