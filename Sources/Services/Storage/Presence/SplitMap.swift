/// A dictionary in 256 parts. Growing one part takes no noticeable time, and a walk can pause
/// between two parts. The lowest bits of a key choose its part.
public struct SplitMap<Value> {
    static var partCount: Int { 256 }

    private var parts: [[UInt64: Value]] = []
    public private(set) var count = 0

    public init() {}

    public subscript(key: UInt64) -> Value? {
        get { count == 0 ? nil : parts[Int(key & 255)][key] }
        set {
            if parts.isEmpty { parts = Array(repeating: [:], count: Self.partCount) }
            let index = Int(key & 255)
            count -= parts[index].count
            parts[index][key] = newValue
            count += parts[index].count
            if parts[index].isEmpty { parts[index] = [:] }
        }
    }

    func keys(ofPart index: Int) -> [UInt64] { count == 0 ? [] : Array(parts[index].keys) }
}

extension SplitMap: Sendable where Value: Sendable {}
