import Storage
import Buffers
import Glibc
import Keyspace
import Machine
import Wire

/// SORT and SORT_RO: sort a list, a set or a sorted set, and return its elements or the values of
/// keys derived from them.
extension Shard {
    mutating func sort(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        guard let asked = sorting(facts.command, words, into: &out),
            let found = unsafe elements(of: words[1], context, into: &out)
        else { return }
        var budget = sortBudget
        let order = SortOrder(asked, found.elements.count, isSet: found.kind == .set)
        guard
            let sorted = order.isKept
                ? order.kept(found.elements)
                : self.sorted(found.elements, asked, order, &budget, context, into: &out)
        else { return }
        var results: [[UInt8]?] = []
        for element in sorted {
            if asked.gets.isEmpty { results.append(element) }
            for pattern in asked.gets {
                guard let value = look(pattern, element, &budget, context, into: &out) else {
                    return
                }
                results.append(value.bytes)
            }
        }
        guard let target = asked.target else {
            out.array(results.count)
            for one in results {
                if let one {
                    unsafe one.withUnsafeBytes { unsafe out.bulk($0) }
                } else {
                    out.null()
                }
            }
            return
        }
        unsafe storeList(results.map { $0 ?? [] }, words[target], context, into: &out)
    }

    private var sortBudget: SortBudget { SortBudget(bytes: 2 * store.limits.valueBytesMax) }

    /// The elements of a key that can be sorted; nil when the error has been written.
    private mutating func elements(
        of key: UnsafeRawBufferPointer, _ context: RESPContext, into out: inout RESPWriter
    ) -> (elements: [[UInt8]], kind: ValueKind)? {
        if let block = unsafe resp.pointee.lent?.block(of: key) {
            guard block.count > 0 else { return ([], .list) }
            let (value, _) = unsafe RecordBlock.read(block)
            return unsafe sortable(value.kind, value.bytes, into: &out)
        }
        switch unsafe look(key, context, into: &out) {
        case .refused: return nil
        case .missing: return ([], .list)
        case .record(let record): return unsafe sortable(record.kind, record.value, into: &out)
        }
    }

    private func sortable(
        _ kind: ValueKind, _ value: UnsafeRawBufferPointer, into out: inout RESPWriter
    ) -> (elements: [[UInt8]], kind: ValueKind)? {
        guard let elements = unsafe SortOrder.elements(kind, value, sortBudget) else {
            out.error(
                [.list, .set, .sortedSet].contains(kind) ? SortBudget.refusal : Self.wrongType)
            return nil
        }
        return (elements, kind)
    }

    private mutating func storeList(
        _ elements: [[UInt8]], _ key: UnsafeRawBufferPointer, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        guard !elements.isEmpty else {
            if unsafe isThere(key, context),
                unsafe !write(command(.delete, key, context), context, .del, into: &out)
            {
                return
            }
            return out.integer(0)
        }
        let used = elements.reduce(0) { $0 + ListForm.elementBytes($1.count) }
        let resp = unsafe resp
        let room = unsafe resp.pointee.value.take(ListForm.headBytes + used)
        unsafe ListForm.writeHead(
            count: elements.count, front: ListForm.headBytes, used: used,
            to: room.baseAddress.unsafelyUnwrapped)
        var at = ListForm.headBytes
        for element in elements {
            at += unsafe element.withUnsafeBytes { unsafe ListForm.write($0, to: room, at: at) }
        }
        let value = unsafe Value(.list, UnsafeRawBufferPointer(room))
        if unsafe write(command(.put, key, context, value: value), context, .sortstore, into: &out)
        {
            out.integer(elements.count)
        }
    }

    // MARK: Sorting

    private struct Weighed {
        var element: [UInt8]
        var number = 0.0
        var text: [UInt8]? = nil
    }

    /// Sorts the elements. nil: the error has been written.
    private mutating func sorted(
        _ elements: [[UInt8]], _ asked: Sorting, _ order: SortOrder, _ budget: inout SortBudget,
        _ context: RESPContext,
        into out: inout RESPWriter
    ) -> [[UInt8]]? {
        var all: [Weighed] = []
        all.reserveCapacity(elements.count)
        let pattern = order.by
        for element in elements {
            var one = Weighed(element: element)
            var weight: [UInt8]? = element
            if let pattern {
                guard let value = look(pattern, element, &budget, context, into: &out) else {
                    return nil
                }
                weight = value.bytes
            }
            if order.isText {
                one.text = asked.target == nil ? weight.map(SortOrder.beforeZero) : weight
            } else if let weight {
                guard let number = unsafe weight.withUnsafeBytes({ unsafe RESPNumber.double($0) })
                else {
                    // C parses an empty string as 0.
                    guard weight.isEmpty else {
                        out.error("ERR One or more scores can't be converted into double")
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

    private mutating func look(
        _ pattern: SortPattern, _ element: [UInt8], _ budget: inout SortBudget,
        _ context: RESPContext, into out: inout RESPWriter
    ) -> (bytes: [UInt8]?, ())? {
        guard let value = look(pattern, element, context, into: &out) else { return nil }
        if budget.spend((value.bytes?.count ?? 0) + (pattern.field?.count ?? 0)) { return value }
        out.error(SortBudget.refusal)
        return nil
    }

    /// Looks up the value that a pattern names: a string, or a field of a hash. nil when the error
    /// has been written.
    private mutating func look(
        _ pattern: SortPattern, _ element: [UInt8], _ context: RESPContext,
        into out: inout RESPWriter
    ) -> (bytes: [UInt8]?, ())? {
        if pattern.isElement { return (element, ()) }
        guard let key = pattern.key(for: element) else { return (nil, ()) }
        return unsafe key.withUnsafeBytes { key in
            if let block = unsafe resp.pointee.lent?.block(of: key) {
                guard block.count > 0 else { return (nil, ()) }
                let (value, _) = unsafe RecordBlock.read(block)
                return unsafe (patternValue(pattern, value.kind, value.bytes), ())
            }
            switch unsafe look(key, context, into: &out) {
            case .refused: return nil
            case .missing: return (nil, ())
            case .record(let record):
                return unsafe (patternValue(pattern, record.kind, record.value), ())
            }
        }
    }

    private mutating func patternValue(
        _ pattern: SortPattern, _ kind: ValueKind, _ value: UnsafeRawBufferPointer
    ) -> [UInt8]? {
        if let field = pattern.field {
            guard kind == .hash else { return nil }
            return unsafe field.withUnsafeBytes { name in
                unsafe Members(value).find(name).map { unsafe Array($0.value) }
            }
        }
        guard kind.isString else { return nil }
        return unsafe Array(kind == .json ? jsonText(value) : value)
    }

    // MARK: Options

    /// Parses the options of SORT. nil: the error has been written.
    private mutating func sorting(
        _ command: RESPCommand, _ words: RESPWords, into out: inout RESPWriter
    ) -> Sorting? {
        var asked = Sorting()
        var place = 2
        while place < words.count {
            let option = unsafe words[place]
            let left = words.count - place - 1
            if unsafe option.isOption("asc") {
                asked.isDescending = false
            } else if unsafe option.isOption("desc") {
                asked.isDescending = true
            } else if unsafe option.isOption("alpha") {
                asked.isText = true
            } else if left >= 2, unsafe option.isOption("limit") {
                guard let offset = unsafe integer(words[place + 1], into: &out),
                    let count = unsafe integer(words[place + 2], into: &out)
                else { return nil }
                (asked.offset, asked.count) = (offset, count)
                place += 2
            } else if left >= 1, command == .sort, unsafe option.isOption("store") {
                asked.target = place + 1
                place += 1
            } else if left >= 1, unsafe option.isOption("by") {
                asked.by = unsafe SortPattern(words[place + 1])
                place += 1
            } else if left >= 1, unsafe option.isOption("get") {
                asked.gets.append(unsafe SortPattern(words[place + 1]))
                place += 1
            } else {
                out.error(Self.syntaxError)
                return nil
            }
            place += 1
        }
        return asked
    }

    // MARK: With keys on several shards

    /// Whether BY or GET reads keys derived from the elements. Those keys may be on any shard.
    func sortsByOtherKeys(_ words: RESPWords) -> Bool {
        for place in 2..<max(2, words.count - 1)
        where unsafe words[place].isOption("by") || words[place].isOption("get") {
            if unsafe words[place + 1].contains(UInt8(ascii: "*")) { return true }
        }
        return false
    }

    /// The elements are fetched first, then the keys they name. The shard of the STORE key sorts,
    /// or that of the source key if there is no STORE. The named keys are not locked: they are not
    /// known when locks are taken.
    mutating func sendSorting(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let keys = facts.keys(words)
        guard let first = keys.first else { return true }
        var asked = context
        asked.step = .lend
        let name = Array("lend".utf8)
        let source = unsafe Array(words[1])
        switch unsafe transaction.pointee.step {
        case 0:
            let shard = unsafe store.shard(of: words[1], in: context.table)
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.pointee.step = 1
            unsafe sendPart(transaction, 0, facts, asked, [name, source])
            return false
        case 1:
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            unsafe transaction.pointee.kept = unsafe transaction.pointee.parts[0].reply
            guard let named = unsafe namedKeys(transaction.pointee.kept, context, words) else {
                return unsafe answered(
                    transaction, number, Array("-\(SortBudget.refusal)\r\n".utf8))
            }
            unsafe transaction.pointee.parts = named.map {
                RESPTransaction.Part(shard: $0.shard, words: [])
            }
            unsafe transaction.pointee.step = 2
            for part in named.indices {
                unsafe sendPart(transaction, part, facts, asked, [name] + named[part].keys)
            }
            // If the patterns name no keys, no reply is pending, so run the next step now.
            return named.isEmpty
                ? unsafe sendSorting(transaction, number, facts, context, words) : false
        case 2:
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            var all = [Array("borrow".utf8), Array("\(words.count)".utf8)]
            for place in 0..<words.count { unsafe all.append(Array(words[place])) }
            let kept = unsafe transaction.pointee.kept
            let named = namedKeys(kept, context, words) ?? []
            let replies = unsafe [kept] + transaction.pointee.parts.map(\.reply)
            for (keys, reply) in zip([[source]] + named.map(\.keys), replies) {
                let blocks = unsafe reply.withUnsafeBytes { unsafe ReplyText.elements($0) }
                for (key, block) in zip(keys, blocks) {
                    all.append(key)
                    all.append(unsafe block.withUnsafeBytes { unsafe ReplyText.bulk($0) } ?? [])
                }
            }
            let home = unsafe store.shard(of: words[first], in: context.table)
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: home, words: [])]
            unsafe transaction.pointee.step = 3
            asked.step = .borrow
            unsafe sendPart(transaction, 0, facts, asked, all)
            return false
        default:
            return unsafe answered(transaction, number, transaction.pointee.parts[0].reply)
        }
    }

    /// The keys that the patterns of a command name for a lent collection, by shard; nil: too many.
    private mutating func namedKeys(
        _ lent: [UInt8], _ context: RESPContext, _ words: RESPWords
    ) -> [(shard: Int, keys: [[UInt8]])]? {
        let blocks = unsafe lent.withUnsafeBytes { unsafe ReplyText.elements($0) }
        guard let block = blocks.first,
            let value = unsafe block.withUnsafeBytes({ unsafe ReplyText.bulk($0) }),
            let elements = unsafe value.withUnsafeBytes({ bytes in
                let (value, _) = unsafe RecordBlock.read(bytes)
                return unsafe SortOrder.elements(value.kind, value.bytes, sortBudget)
            })
        else { return [] }
        var named: [(shard: Int, keys: [[UInt8]])] = []
        var budget = sortBudget
        var seen = Set([unsafe Array(words[1])])
        for place in 2..<max(2, words.count - 1)
        where unsafe words[place].isOption("by") || words[place].isOption("get") {
            let pattern = unsafe SortPattern(words[place + 1])
            for element in elements {
                let key = pattern.key(for: element)
                guard budget.spend(key?.count ?? 0) else { return nil }
                guard let key, seen.insert(key).inserted else {
                    continue
                }
                let shard = unsafe key.withUnsafeBytes {
                    unsafe self.store.shard(of: $0, in: context.table)
                }
                if let at = named.firstIndex(where: { $0.shard == shard }) {
                    named[at].keys.append(key)
                } else {
                    named.append((shard, [key]))
                }
            }
        }
        return named
    }
}

/// The remaining lookups and copied bytes of one SORT. The command runs in one turn, while other
/// clients wait.
struct SortBudget {
    /// The most elements, and the most lookups by BY and GET.
    static let countMax = 100_000
    static let refusal: StaticString =
        "ERR SORT takes at most 100000 elements and lookups, and copies at most twice --max-value"

    var bytes: Int
    var lookups = countMax

    /// Counts one lookup. False: the budget is used up.
    mutating func spend(_ count: Int) -> Bool {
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
struct SortPattern {
    let isElement: Bool
    let field: [UInt8]?
    private let before: [UInt8]
    private let after: [UInt8]
    /// A pattern without `*` names no key.
    let hasStar: Bool

    init(_ word: UnsafeRawBufferPointer) {
        let text = unsafe Array(word)
        isElement = text == Array("#".utf8)
        guard let star = text.firstIndex(of: UInt8(ascii: "*")) else {
            (field, before, after, hasStar) = (nil, [], [], false)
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

    func key(for element: [UInt8]) -> [UInt8]? {
        let count = before.count + element.count + after.count
        return hasStar && (1...Key.bytesMax).contains(count) ? before + element + after : nil
    }
}

/// How to sort the elements, and which range of them to return.
struct SortOrder {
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
            (isKept, isText, by) = (false, true, nil)
        }
        (self.isKept, self.isText, self.by) = (isKept, isText, by)
        let start = min(max(asked.offset, 0), Int64(count))
        let wanted = min(max(asked.count, -1), Int64(count))
        let end = wanted < 0 ? Int64(count) : min(Int64(count), start + wanted)
        range = Int(start)..<Int(max(start, end))
    }

    func kept(_ elements: [[UInt8]]) -> [[UInt8]] {
        isDescending && !isSet ? Array(elements.reversed()[range]) : Array(elements[range])
    }

    /// The elements of a collection; nil: it is of another kind, or too long.
    static func elements(
        _ kind: ValueKind, _ value: UnsafeRawBufferPointer, _ budget: SortBudget
    ) -> [[UInt8]]? {
        var all: [[UInt8]] = []
        var bytesLeft = budget.bytes
        func add(_ element: UnsafeRawBufferPointer) {
            bytesLeft -= element.count
            if bytesLeft >= 0 { unsafe all.append(Array(element)) }
        }
        switch kind {
        case .list:
            let list = unsafe ListForm(value)
            guard list.count <= SortBudget.countMax else { return nil }
            var at = 0
            for _ in 0..<list.count {
                let (bytes, next) = unsafe list.element(at: at)
                unsafe add(bytes)
                at = next
            }
        case .set, .sortedSet:
            let members = unsafe Members(value)
            guard members.count <= SortBudget.countMax else { return nil }
            members.each(0..<members.count) { unsafe add($0.name) }
        default: return nil
        }
        return bytesLeft >= 0 ? all : nil
    }

    /// Whether `one` comes first, byte by byte.
    static func precedes(_ one: [UInt8], _ other: [UInt8]) -> Bool {
        let shared = min(one.count, other.count)
        let order = shared == 0 ? 0 : unsafe memcmp(one, other, shared)
        return order == 0 ? one.count < other.count : order < 0
    }

    /// The text before its first zero byte. Without STORE, Redis compares with `strcoll`, which
    /// stops there.
    static func beforeZero(_ text: [UInt8]) -> [UInt8] {
        text.firstIndex(of: 0).map { Array(text[..<$0]) } ?? text
    }
}
