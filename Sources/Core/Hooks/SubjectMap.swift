/// A dictionary by key that grows without a long pause.
///
/// A `Dictionary` that is full hashes all its keys again in one step. During an announcement to
/// 300,000 inboxes, that stopped shard 0 for 150 ms. So a large map consists of many dictionaries,
/// which grow one at a time. A small one has only one, because each push hook may have a map.
struct SubjectMap<Value> {
    /// Moving this number of keys takes about a millisecond.
    private static var unsplitCountMax: Int { 2048 }
    private static var splitPartCount: Int { 256 }

    private var parts: [[Subject: Value]] = [[:]]
    private(set) var count = 0

    var values: some Sequence<Value> { parts.lazy.flatMap(\.values) }

    subscript(subject: Subject) -> Value? {
        get { parts[part(of: subject)][subject] }
        set {
            guard let newValue else { return _ = removeValue(forKey: subject) }
            if parts[part(of: subject)].updateValue(newValue, forKey: subject) == nil { count += 1 }
            if parts.count == 1, count > Self.unsplitCountMax { split() }
        }
    }

    mutating func removeValue(forKey subject: Subject) -> Value? {
        let value = parts[part(of: subject)].removeValue(forKey: subject)
        if value != nil { count -= 1 }
        return value
    }

    private func part(of subject: Subject) -> Int {
        parts.count == 1 ? 0 : Int(subject.hashValue.magnitude % UInt(parts.count))
    }

    private mutating func split() {
        let all = parts[0]
        parts = Array(repeating: [:], count: Self.splitPartCount)
        for (subject, value) in all { parts[part(of: subject)][subject] = value }
    }
}

extension SubjectMap: Sendable where Value: Sendable {}
