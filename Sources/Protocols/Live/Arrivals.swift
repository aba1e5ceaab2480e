/// What has arrived for a shard's subscribers, in order: events, catch-up pages, and notices of lost
/// events.
struct Arrivals {
    enum Item {
        case event(EventFrame)
        indirect case page(EventPage)
        case lost(from: Int)
    }

    /// The oldest items, in reverse order.
    private var front: [Item] = []
    private var back: [Item] = []
    private(set) var count = 0

    mutating func append(_ item: consuming Item) {
        back.append(item)
        count += 1
    }

    mutating func popFirst() -> Item? {
        guard count > 0 else { return nil }
        if front.isEmpty {
            swap(&front, &back)
            front.reverse()
        }
        count -= 1
        return front.removeLast()
    }

    /// Undoes the last `popFirst`.
    mutating func putBack(_ item: Item) {
        front.append(item)
        count += 1
    }
}
