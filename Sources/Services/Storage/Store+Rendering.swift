public import Buffers
public import Keyspace
public import Pools
public import Wire

/// The one way to render a long record: for a reply, a listing or an event.
///
/// The cost follows the stored value, and a short request can ask for it again and again. So a turn
/// renders only so much, lengths and texts are cached, and a text that would take too long, or could
/// never fit client memory, is refused.
extension Store {
    public enum Rendering: Equatable {
        /// The length of the text, which may come from a cache.
        case lengthOnly
        /// The length of a text that the caller writes at once.
        case exactLength
        /// The text in shared memory, which a tenant pays for, unless it is short.
        case text(for: Tenant)
    }

    public enum Rendered {
        case length(Int)
        case text(SharedBytes)
        /// The record can only be shown without its value.
        case tooLong
        /// Client memory is full, or this turn has rendered enough.
        case later
    }

    /// Bounds on what is converted to JSON in one step. Base64 of the longest value always passes.
    private static var convertedBytesMax: Int { 16 << 20 }

    private static var membersMax: Int { 100_000 }

    private static var elementsMax: Int { 500_000 }

    /// `measure` returns the length of the text, and `write` writes it.
    public mutating func render(
        _ form: SharedTexts.Form, record: Record, of table: TableNumber, as wanted: Rendering,
        mayWait: Bool, measure: () -> Int, write: (inout ByteWriter) -> Void
    ) -> Rendered {
        guard unsafe record.mayBeLongText else { return .length(measure()) }
        let name = unsafe sharedTextName(form, record: record, of: table)
        let tenant: Tenant? = if case .text(let tenant) = wanted { tenant } else { nil }
        if wanted != .exactLength, let text = replyMemory.texts.find(name) {
            return wanted == .lengthOnly ? .length(text.count) : .text(text)
        }
        if unsafe hasTooManyParts(record) { return .tooLong }
        let isCopied = unsafe record.kind == .json || (form == .value && record.kind == .bytes)
        let limit = textBytesMax(isCopied: isCopied)
        if let count = replyMemory.texts.length(of: name) {
            if count > limit { return .tooLong }
            if wanted == .lengthOnly { return .length(count) }
            if let tenant, !hasMemory(forText: count, of: tenant) { return .later }
        }
        if !isCopied, unsafe record.valueCount > ReplyMemory.inlineBytesMax {
            if mayWait, replyMemory.isRenderBudgetSpent() { return .later }
            unsafe replyMemory.chargeRenderBudget(record.valueCount)
        } else if tenant != nil, mayWait, replyMemory.isRenderBudgetSpent() {
            return .later
        }
        let count = measure()
        replyMemory.texts.record(length: count, of: name)
        if count > limit { return .tooLong }
        guard let tenant, count > ReplyMemory.inlineBytesMax else { return .length(count) }
        return replyMemory.sharedText(name, count: count, for: tenant, write).map { .text($0) }
            ?? .later
    }

    /// A text that needs nearly all client memory would wait for ever.
    public func textBytesMax(isCopied: Bool) -> Int {
        let fitting = replyMemory.client.bytesMax / 10 * 9
        return isCopied
            ? fitting : min(fitting, max(Self.convertedBytesMax, 2 * limits.valueBytesMax))
    }

    /// Whether a list or a collection is too large even to be measured.
    public func hasTooManyParts(_ record: Record) -> Bool {
        if unsafe record.kind.isString || record.kind == .log { return false }
        let limit = textBytesMax(isCopied: false)
        if unsafe record.kind == .list {
            let list = unsafe ListEncoding(record.value)
            return list.count > Self.elementsMax || list.used > limit
        }
        let members = unsafe Members(record.value)
        return members.count > Self.membersMax || members.bytes > limit
    }

    public mutating func hasMemory(forText count: Int, of tenant: Tenant) -> Bool {
        count <= ReplyMemory.inlineBytesMax || replyMemory.admits(count, for: tenant)
    }

    public mutating func sharedTextName(
        _ form: SharedTexts.Form, record: Record, of table: TableNumber
    ) -> SharedTexts.Name {
        unsafe SharedTexts.Name(
            form: form, table: table, hash: keyspace.hasher.hash(table, record.key.bytes),
            stamp: record.revision)
    }
}

extension Record {
    /// Whether the JSON may be too long for a message. The longest escape, `\u0000`, has six bytes.
    @inlinable @inline(__always)
    public var mayBeLongText: Bool {
        unsafe valueCount > ReplyMemory.inlineBytesMax / 6
            && (kind != .json || valueCount > ReplyMemory.inlineBytesMax)
    }
}
