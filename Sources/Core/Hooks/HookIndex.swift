/// Which hooks have a topic. Both are numbers, so that a hook with nothing pending takes about 130
/// bytes beside its record.
public struct HookIndex {
    /// A set that needs no memory of its own for one element.
    private enum SmallSet {
        case one(UInt64)
        case many(Set<UInt64>)

        var all: Set<UInt64> {
            switch self {
            case .one(let number): [number]
            case .many(let numbers): numbers
            }
        }

        init?(_ numbers: Set<UInt64>) {
            guard let first = numbers.first else { return nil }
            self = numbers.count == 1 ? .one(first) : .many(numbers)
        }
    }

    static let topicBytes = 128

    private var topicsOfHook: [UInt64: SmallSet] = [:]
    private var hooksOfTopic: [UInt64: SmallSet] = [:]

    public init() {}

    public var count: Int { topicsOfHook.count }
    /// Its memory, with that of the topics in the backlog.
    public private(set) var bytes = 0

    public func hooks(withTopic topic: UInt64) -> Set<UInt64> { hooksOfTopic[topic]?.all ?? [] }

    /// Gives a hook these topics; none removes it. Returns the topics that have got their first
    /// hook, and those that have lost their last.
    public mutating func setTopics(_ topics: Set<UInt64>, ofHook hook: UInt64)
        -> (added: [UInt64], removed: [UInt64])
    {
        let before = topicsOfHook[hook]?.all ?? []
        topicsOfHook[hook] = SmallSet(topics)
        bytes += Self.topicBytes * (topics.count - before.count)
        var (added, removed): ([UInt64], [UInt64]) = ([], [])
        for topic in topics.symmetricDifference(before) {
            // The set is taken out first, or it would be copied.
            var hooks = hooksOfTopic.removeValue(forKey: topic)?.all ?? []
            if hooks.isEmpty { added.append(topic) }
            if hooks.remove(hook) == nil { hooks.insert(hook) }
            if hooks.isEmpty { removed.append(topic) }
            hooksOfTopic[topic] = SmallSet(hooks)
        }
        return (added, removed)
    }
}
