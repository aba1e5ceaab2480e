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
            let place = Int(key & 255)
            count -= parts[place].count
            parts[place][key] = newValue
            count += parts[place].count
            if parts[place].isEmpty { parts[place] = [:] }
        }
    }

    func keys(ofPart place: Int) -> [UInt64] { count == 0 ? [] : Array(parts[place].keys) }
}

extension SplitMap: Sendable where Value: Sendable {}
