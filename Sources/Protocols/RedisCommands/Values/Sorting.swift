import Buffers
public import Keyspace
import Safety
import Storage
import Wire

/// SORT and SORT_RO: sort a list, a set or a sorted set, and return its elements or the values of
/// keys derived from them.
extension Call {
    func sortElements() {
        guard let options = parseSortOptions(), let found = lookUpSortableElements(of: arguments[1])
        else { return }
        var budget = sortBudget
        let elements = found.elements
        let order = SortOrder(options, count: elements.count, isSet: found.kind == .set)
        guard
            let indices = order.keepsOrder
                ? order.indicesWithoutSorting(elements)
                : sortedIndices(elements, options: options, order: order, budget: &budget)
        else { return }
        if options.gets.isEmpty, options.target == nil {
            out.beginArray(indices.count)
            let buffer = elements.buffer
            for index in indices { out.writeBulk(buffer.bytes.extracting(elements.ranges[index])) }
            return
        }
        var results: [[UInt8]?] = []
        for index in indices {
            let element = elements[index]
            if options.gets.isEmpty { results.append(element) }
            for pattern in options.gets {
                guard let value = lookUpPattern(pattern, element: element, budget: &budget) else {
                    return
                }
                results.append(value.bytes)
            }
        }
        guard let target = options.target else {
            out.beginArray(results.count)
            for one in results {
                if let one {
                    out.writeBulk(one)
                } else {
                    out.writeNull()
                }
            }
            return
        }
        storeList(results.map { $0 ?? [] }, key: arguments[target])
    }

    private var sortBudget: SortBudget { SortBudget(valueBytesMax: store.limits.valueBytesMax) }

    /// The elements of a key that can be sorted; nil when the error has been written.
    private func lookUpSortableElements(of key: RawSpan) -> (elements: SortTexts, kind: ValueKind)?
    {
        if let block = unsafe scratch.lent?.recordBlock(of: key) {
            guard block.count > 0 else { return (SortTexts(), .list) }
            let (value, _) = unsafe RecordBlock.read(block)
            return unsafe decodeSortableElements(value.kind, value.bytes)
        }
        switch lookUp(key) {
        case .refused: return nil
        case .missing: return (SortTexts(), .list)
        case .record(let record): return unsafe decodeSortableElements(record.kind, record.value)
        }
    }

    private func decodeSortableElements(_ kind: ValueKind, _ value: UnsafeRawBufferPointer) -> (
        elements: SortTexts, kind: ValueKind
    )? {
        guard
            let elements = unsafe SortOrder.decodeElements(
                kind: kind, value: value, budget: sortBudget)
        else {
            out.writeError(
                [.list, .set, .sortedSet].contains(kind) ? SortBudget.refusal : RedisError.wrongType
            )
            return nil
        }
        return (elements, kind)
    }

    private func storeList(_ elements: [[UInt8]], key: RawSpan) {
        guard !elements.isEmpty else {
            if writableKeyExists(key), !delete(key, event: .del) {
                return
            }
            return out.writeInteger(0)
        }
        let used = elements.reduce(0) { $0 + ListEncoding.elementBytes($1.count) }
        let buffer = unsafe scratch.value.reserve(ListEncoding.headBytes + used)
        unsafe ListEncoding.writeHead(
            count: elements.count, front: ListEncoding.headBytes, used: used,
            to: buffer.baseAddress.unsafelyUnwrapped)
        var at = ListEncoding.headBytes
        for element in elements {
            unsafe at += ListEncoding.write(element.bytes.unsafeBuffer, to: buffer, at: at)
        }
        if unsafe put(key, kind: .list, bytes: buffer.bytes, event: .sortstore) {
            out.writeInteger(elements.count)
        }
    }

    // MARK: Sorting

    /// The indices of the elements to return, in their order. nil: the error has been written.
    private func sortedIndices(
        _ elements: SortTexts, options: SortOptions, order: SortOrder, budget: inout SortBudget
    ) -> [Int]? {
        // The values of BY follow the elements. A missing value has no range.
        var texts = elements
        var weights: [SortWeight] = []
        weights.reserveCapacity(elements.count)
        for index in elements.indices {
            var range: Range<Int>? = elements.ranges[index]
            if let pattern = order.by {
                guard let value = lookUpPattern(pattern, element: elements[index], budget: &budget)
                else { return nil }
                range = value.bytes.map { texts.append($0.bytes) }
            }
            if order.isText {
                let text = options.target == nil ? range.map { texts.prefixBeforeNUL($0) } : range
                weights.append(SortWeight(index: index, number: 0, text: text))
            } else if let number = texts.number(in: range ?? 0..<0) {
                let tieBreaker = elements.ranges[index]
                weights.append(SortWeight(index: index, number: number, text: tieBreaker))
            } else {
                out.writeError("ERR One or more scores can't be converted into double")
                return nil
            }
        }
        let buffer = texts.buffer
        if options.isDescending {
            weights.sort { $1.precedes($0, in: buffer.bytes) }
        } else {
            weights.sort { $0.precedes($1, in: buffer.bytes) }
        }
        return weights[order.range].map(\.index)
    }

    private func lookUpPattern(_ pattern: SortPattern, element: [UInt8], budget: inout SortBudget)
        -> (
            bytes: [UInt8]?, ()
        )?
    {
        guard let value = lookUpPattern(pattern, element: element) else { return nil }
        if budget.spend((value.bytes?.count ?? 0) + (pattern.field?.count ?? 0)) { return value }
        out.writeError(SortBudget.refusal)
        return nil
    }

    /// Looks up the value that a pattern names: a string, or a field of a hash. nil when the error
    /// has been written.
    private func lookUpPattern(_ pattern: SortPattern, element: [UInt8]) -> (bytes: [UInt8]?, ())? {
        if pattern.isElement { return (element, ()) }
        guard let key = pattern.key(for: element) else { return (nil, ()) }
        if let block = unsafe scratch.lent?.recordBlock(of: key.bytes) {
            guard block.count > 0 else { return (nil, ()) }
            let (value, _) = unsafe RecordBlock.read(block)
            return unsafe (patternValue(pattern, kind: value.kind, value: value.bytes), ())
        }
        switch lookUp(key.bytes) {
        case .refused: return nil
        case .missing: return (nil, ())
        case .record(let record):
            return unsafe (patternValue(pattern, kind: record.kind, value: record.value), ())
        }
    }

    private func patternValue(
        _ pattern: SortPattern, kind: ValueKind, value: UnsafeRawBufferPointer
    ) -> [UInt8]? {
        if let field = pattern.field {
            guard kind == .hash else { return nil }
            guard let found = unsafe Members(value).find(field.bytes) else { return nil }
            return Array(found.value)
        }
        guard kind.isString else { return nil }
        return unsafe Array(kind == .json ? scratch.decodeJSONString(value) : value)
    }

    // MARK: Options

    /// Parses the options of SORT. nil: the error has been written.
    private func parseSortOptions() -> SortOptions? {
        var options = SortOptions()
        var index = 2
        while index < arguments.count {
            let option = arguments[index]
            let left = arguments.count - index - 1
            if option.equalsOption("asc") {
                options.isDescending = false
            } else if option.equalsOption("desc") {
                options.isDescending = true
            } else if option.equalsOption("alpha") {
                options.isText = true
            } else if left >= 2, option.equalsOption("limit") {
                guard let offset = parseInteger(arguments[index + 1]),
                    let count = parseInteger(arguments[index + 2])
                else { return nil }
                options.offset = offset
                options.count = count
                index += 2
            } else if left >= 1, metadata.command == .sort, option.equalsOption("store") {
                options.target = index + 1
                index += 1
            } else if left >= 1, option.equalsOption("by") {
                options.by = SortPattern(arguments[index + 1])
                index += 1
            } else if left >= 1, option.equalsOption("get") {
                options.gets.append(SortPattern(arguments[index + 1]))
                index += 1
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            index += 1
        }
        return options
    }
}

/// Many texts in one array. With an array for each, allocating and freeing takes longer than
/// sorting.
public struct SortTexts: RandomAccessCollection {
    private(set) var buffer: [UInt8] = []
    private(set) var ranges: [Range<Int>] = []

    public var startIndex: Int { 0 }
    public var endIndex: Int { ranges.count }
    public subscript(index: Int) -> [UInt8] { Array(buffer[ranges[index]]) }

    mutating func reserveCapacity(bytes: Int) { buffer.reserveCapacity(bytes) }

    /// Returns where the text lies in `buffer`.
    @discardableResult mutating func append(_ text: RawSpan) -> Range<Int> {
        let range = buffer.count..<buffer.count + text.count
        buffer.append(bytes: text)
        ranges.append(range)
        return range
    }

    /// nil: the text is not a number. C parses an empty string as 0.
    func number(in range: Range<Int>) -> Double? {
        let buffer = buffer
        return range.isEmpty ? 0 : RESPNumber.parseDouble(buffer.bytes.extracting(range))
    }

    /// The text before its first zero byte. Without STORE, Redis compares with `strcoll`, which
    /// stops there.
    func prefixBeforeNUL(_ range: Range<Int>) -> Range<Int> {
        range.lowerBound..<(buffer[range].firstIndex(of: 0) ?? range.upperBound)
    }
}

/// What an element is sorted by: a number, and then a text. A missing text comes first.
private struct SortWeight {
    let index: Int
    let number: Double
    let text: Range<Int>?

    func precedes(_ other: SortWeight, in texts: RawSpan) -> Bool {
        if number != other.number { return number < other.number }
        guard let left = text, let right = other.text else {
            return text == nil && other.text != nil
        }
        return texts.extracting(left).compare(texts.extracting(right)) < 0
    }
}

/// The remaining lookups and copied bytes of one SORT. The command runs in one turn, while other
/// clients wait.
public struct SortBudget {
    /// The most elements, and the most lookups by BY and GET.
    static let countMax = 100_000
    public static let refusal: StaticString =
        "ERR SORT takes at most 100000 elements and lookups, and copies at most twice --max-value"

    var bytes: Int
    var lookups = countMax

    public init(valueBytesMax: Int) { bytes = 2 * valueBytesMax }

    /// Counts one lookup. False: the budget is used up.
    public mutating func spend(_ count: Int) -> Bool {
        bytes -= count
        lookups -= 1
        return bytes >= 0 && lookups >= 0
    }
}

/// The options of SORT.
struct SortOptions {
    var isDescending = false
    var isText = false
    var offset: Int64 = 0
    var count: Int64 = -1
    var by: SortPattern? = nil
    var gets: [SortPattern] = []
    /// The position of the destination key among the arguments.
    var target: Int? = nil
}

/// A BY or GET pattern: `weight_*`, `object_*->field`, or `#` for the element itself.
public struct SortPattern {
    let isElement: Bool
    let field: [UInt8]?
    private let before: [UInt8]
    private let after: [UInt8]
    /// A pattern without `*` names no key.
    let hasStar: Bool

    public init(_ argument: RawSpan) {
        let text = Array(argument)
        isElement = text == Array("#".utf8)
        guard let star = text.firstIndex(of: UInt8(ascii: "*")) else {
            field = nil
            before = []
            after = []
            hasStar = false
            return
        }
        hasStar = true
        before = Array(text[..<star])
        let rest = Array(text[(star + 1)...])
        let arrow = rest.indices.dropLast(2).first {
            rest[$0] == UInt8(ascii: "-") && rest[$0 + 1] == UInt8(ascii: ">")
        }
        after = arrow.map { Array(rest[..<$0]) } ?? rest
        field = arrow.map { Array(rest[($0 + 2)...]) }
    }

    public func key(for element: [UInt8]) -> [UInt8]? {
        let count = before.count + element.count + after.count
        return hasStar && (1...Key.bytesMax).contains(count) ? before + element + after : nil
    }
}

/// How to sort the elements, and which range of them to return.
public struct SortOrder {
    /// The elements keep their order: the `BY` pattern has no star.
    let keepsOrder: Bool
    let isText: Bool
    let by: SortPattern?
    let range: Range<Int>
    private let isDescending: Bool
    private let isSet: Bool

    init(_ options: SortOptions, count: Int, isSet: Bool) {
        self.isSet = isSet
        isDescending = options.isDescending
        var keepsOrder = options.by.map { !$0.hasStar } ?? false
        var isText = options.isText
        var by = options.by
        if keepsOrder, isSet, options.target != nil {
            // A set has no order of its own, and the stored result should be deterministic.
            keepsOrder = false
            isText = true
            by = nil
        }
        self.keepsOrder = keepsOrder
        self.isText = isText
        self.by = by
        let start = min(max(options.offset, 0), Int64(count))
        let wanted = min(max(options.count, -1), Int64(count))
        let end = wanted < 0 ? Int64(count) : min(Int64(count), start + wanted)
        range = Int(start)..<Int(max(start, end))
    }

    func indicesWithoutSorting(_ elements: SortTexts) -> [Int] {
        isDescending && !isSet ? range.map { elements.count - 1 - $0 } : Array(range)
    }

    /// The elements of a collection; nil: it is of another kind, or too long.
    public static func decodeElements(
        kind: ValueKind, value: UnsafeRawBufferPointer, budget: SortBudget
    ) -> SortTexts? {
        func forEachElement(_ body: (RawSpan) -> Void) -> Bool {
            switch kind {
            case .list:
                let list = unsafe ListEncoding(value)
                guard list.count <= SortBudget.countMax else { return false }
                var at = 0
                for _ in 0..<list.count {
                    let (bytes, next) = unsafe list.element(at: at)
                    unsafe body(bytes.bytes)
                    at = next
                }
            case .set, .sortedSet:
                let members = unsafe Members(value)
                guard members.count <= SortBudget.countMax else { return false }
                unsafe members.forEach(0..<members.count) { body($0.name) }
            default: return false
            }
            return true
        }
        var bytes = 0
        guard forEachElement({ bytes += $0.count }), bytes <= budget.bytes else { return nil }
        var elements = SortTexts()
        elements.reserveCapacity(bytes: bytes)
        return forEachElement { elements.append($0) } ? elements : nil
    }
}
