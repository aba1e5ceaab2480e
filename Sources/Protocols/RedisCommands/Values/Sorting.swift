import Buffers
public import Keyspace
import Safety
import Storage
import Wire

/// SORT and SORT_RO: sort a list, a set or a sorted set, and return its elements or the values of
/// keys derived from them.
extension Call {
    func sort() {
        guard let asked = sorting(), let found = elements(of: words[1]) else { return }
        var budget = sortBudget
        let order = SortOrder(asked, found.elements.count, isSet: found.kind == .set)
        guard
            let sorted = order.isKept
                ? order.kept(found.elements)
                : self.sorted(found.elements, asked, order, &budget)
        else { return }
        var results: [[UInt8]?] = []
        for element in sorted {
            if asked.gets.isEmpty { results.append(element) }
            for pattern in asked.gets {
                guard let value = look(pattern, element, &budget) else {
                    return
                }
                results.append(value.bytes)
            }
        }
        guard let target = asked.target else {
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
        storeList(results.map { $0 ?? [] }, words[target])
    }

    private var sortBudget: SortBudget { SortBudget(valueBytesMax: store.limits.valueBytesMax) }

    /// The elements of a key that can be sorted; nil when the error has been written.
    private func elements(of key: RawSpan) -> (elements: [[UInt8]], kind: ValueKind)? {
        if let block = unsafe scratch.lent?.block(of: key) {
            guard block.count > 0 else { return ([], .list) }
            let (value, _) = unsafe RecordBlock.read(block)
            return unsafe sortable(value.kind, value.bytes)
        }
        switch look(key) {
        case .refused: return nil
        case .missing: return ([], .list)
        case .record(let record): return unsafe sortable(record.kind, record.value)
        }
    }

    private func sortable(_ kind: ValueKind, _ value: UnsafeRawBufferPointer) -> (
        elements: [[UInt8]], kind: ValueKind
    )? {
        guard let elements = unsafe SortOrder.elements(kind, value, sortBudget) else {
            out.writeError(
                [.list, .set, .sortedSet].contains(kind) ? SortBudget.refusal : RedisError.wrongType
            )
            return nil
        }
        return (elements, kind)
    }

    private func storeList(_ elements: [[UInt8]], _ key: RawSpan) {
        guard !elements.isEmpty else {
            if isThere(key), !delete(key, event: .del) {
                return
            }
            return out.writeInteger(0)
        }
        let used = elements.reduce(0) { $0 + ListEncoding.elementBytes($1.count) }
        let room = unsafe scratch.value.reserve(ListEncoding.headBytes + used)
        unsafe ListEncoding.writeHead(
            count: elements.count, front: ListEncoding.headBytes, used: used,
            to: room.baseAddress.unsafelyUnwrapped)
        var at = ListEncoding.headBytes
        for element in elements {
            unsafe at += ListEncoding.write(element.bytes.unsafeBuffer, to: room, at: at)
        }
        if unsafe put(key, .list, room.bytes, event: .sortstore) {
            out.writeInteger(elements.count)
        }
    }

    // MARK: Sorting

    private struct Weighed {
        var element: [UInt8]
        var number = 0.0
        var text: [UInt8]? = nil
    }

    /// Sorts the elements. nil: the error has been written.
    private func sorted(
        _ elements: [[UInt8]], _ asked: Sorting, _ order: SortOrder, _ budget: inout SortBudget
    ) -> [[UInt8]]? {
        var all: [Weighed] = []
        all.reserveCapacity(elements.count)
        let pattern = order.by
        for element in elements {
            var one = Weighed(element: element)
            var weight: [UInt8]? = element
            if let pattern {
                guard let value = look(pattern, element, &budget) else {
                    return nil
                }
                weight = value.bytes
            }
            if order.isText {
                one.text = asked.target == nil ? weight.map(SortOrder.beforeZero) : weight
            } else if let weight {
                guard let number = RESPNumber.parseDouble(weight.bytes) else {
                    // C parses an empty string as 0.
                    guard weight.isEmpty else {
                        out.writeError("ERR One or more scores can't be converted into double")
                        return nil
                    }
                    all.append(one)
                    continue
                }
                one.number = number
            }
            all.append(one)
        }
        let isText = order.isText
        func comes(_ one: Weighed, _ other: Weighed) -> Bool {
            if isText {
                guard let left = one.text, let right = other.text else {
                    return one.text == nil && other.text != nil
                }
                return SortOrder.precedes(left, right)
            }
            if one.number != other.number { return one.number < other.number }
            return SortOrder.precedes(one.element, other.element)
        }
        if asked.isDescending { all.sort { comes($1, $0) } } else { all.sort(by: comes) }
        return all[order.range].map(\.element)
    }

    private func look(_ pattern: SortPattern, _ element: [UInt8], _ budget: inout SortBudget) -> (
        bytes: [UInt8]?, ()
    )? {
        guard let value = look(pattern, element) else { return nil }
        if budget.spend((value.bytes?.count ?? 0) + (pattern.field?.count ?? 0)) { return value }
        out.writeError(SortBudget.refusal)
        return nil
    }

    /// Looks up the value that a pattern names: a string, or a field of a hash. nil when the error
    /// has been written.
    private func look(_ pattern: SortPattern, _ element: [UInt8]) -> (bytes: [UInt8]?, ())? {
        if pattern.isElement { return (element, ()) }
        guard let key = pattern.key(for: element) else { return (nil, ()) }
        if let block = unsafe scratch.lent?.block(of: key.bytes) {
            guard block.count > 0 else { return (nil, ()) }
            let (value, _) = unsafe RecordBlock.read(block)
            return unsafe (patternValue(pattern, value.kind, value.bytes), ())
        }
        switch look(key.bytes) {
        case .refused: return nil
        case .missing: return (nil, ())
        case .record(let record):
            return unsafe (patternValue(pattern, record.kind, record.value), ())
        }
    }

    private func patternValue(
        _ pattern: SortPattern, _ kind: ValueKind, _ value: UnsafeRawBufferPointer
    ) -> [UInt8]? {
        if let field = pattern.field {
            guard kind == .hash else { return nil }
            guard let found = unsafe Members(value).find(field.bytes) else { return nil }
            return Array(found.value)
        }
        guard kind.isString else { return nil }
        return unsafe Array(kind == .json ? scratch.jsonText(value) : value)
    }

    // MARK: Options

    /// Parses the options of SORT. nil: the error has been written.
    private func sorting() -> Sorting? {
        var asked = Sorting()
        var place = 2
        while place < words.count {
            let option = words[place]
            let left = words.count - place - 1
            if option.equalsOption("asc") {
                asked.isDescending = false
            } else if option.equalsOption("desc") {
                asked.isDescending = true
            } else if option.equalsOption("alpha") {
                asked.isText = true
            } else if left >= 2, option.equalsOption("limit") {
                guard let offset = integer(words[place + 1]),
                    let count = integer(words[place + 2])
                else { return nil }
                asked.offset = offset
                asked.count = count
                place += 2
            } else if left >= 1, facts.command == .sort, option.equalsOption("store") {
                asked.target = place + 1
                place += 1
            } else if left >= 1, option.equalsOption("by") {
                asked.by = SortPattern(words[place + 1])
                place += 1
            } else if left >= 1, option.equalsOption("get") {
                asked.gets.append(SortPattern(words[place + 1]))
                place += 1
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            place += 1
        }
        return asked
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
struct Sorting {
    var isDescending = false
    var isText = false
    var offset: Int64 = 0
    var count: Int64 = -1
    var by: SortPattern? = nil
    var gets: [SortPattern] = []
    /// The position of the destination key among the words.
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

    public init(_ word: RawSpan) {
        let text = Array(word)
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
    let isKept: Bool
    let isText: Bool
    let by: SortPattern?
    let range: Range<Int>
    private let isDescending: Bool
    private let isSet: Bool

    init(_ asked: Sorting, _ count: Int, isSet: Bool) {
        self.isSet = isSet
        isDescending = asked.isDescending
        var isKept = asked.by.map { !$0.hasStar } ?? false
        var isText = asked.isText
        var by = asked.by
        if isKept, isSet, asked.target != nil {
            // A set has no order of its own, and the stored result should be deterministic.
            isKept = false
            isText = true
            by = nil
        }
        self.isKept = isKept
        self.isText = isText
        self.by = by
        let start = min(max(asked.offset, 0), Int64(count))
        let wanted = min(max(asked.count, -1), Int64(count))
        let end = wanted < 0 ? Int64(count) : min(Int64(count), start + wanted)
        range = Int(start)..<Int(max(start, end))
    }

    func kept(_ elements: [[UInt8]]) -> [[UInt8]] {
        isDescending && !isSet ? Array(elements.reversed()[range]) : Array(elements[range])
    }

    /// The elements of a collection; nil: it is of another kind, or too long.
    public static func elements(
        _ kind: ValueKind, _ value: UnsafeRawBufferPointer, _ budget: SortBudget
    )
        -> [[UInt8]]?
    {
        var all: [[UInt8]] = []
        var bytesLeft = budget.bytes
        func add(_ element: RawSpan) {
            bytesLeft -= element.count
            if bytesLeft >= 0 { all.append(Array(element)) }
        }
        switch kind {
        case .list:
            let list = unsafe ListEncoding(value)
            guard list.count <= SortBudget.countMax else { return nil }
            var at = 0
            for _ in 0..<list.count {
                let (bytes, next) = unsafe list.element(at: at)
                unsafe add(bytes.bytes)
                at = next
            }
        case .set, .sortedSet:
            let members = unsafe Members(value)
            guard members.count <= SortBudget.countMax else { return nil }
            unsafe members.forEach(0..<members.count) { add($0.name) }
        default: return nil
        }
        return bytesLeft >= 0 ? all : nil
    }

    /// Whether `one` comes first, byte by byte.
    static func precedes(_ one: [UInt8], _ other: [UInt8]) -> Bool {
        one.bytes.compare(other.bytes) < 0
    }

    /// The text before its first zero byte. Without STORE, Redis compares with `strcoll`, which
    /// stops there.
    static func beforeZero(_ text: [UInt8]) -> [UInt8] {
        text.firstIndex(of: 0).map { Array(text[..<$0]) } ?? text
    }
}
