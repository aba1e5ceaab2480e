/// A queue whose payers take turns. The elements of one payer keep their order.
///
/// An element holds its amount of `pool` until the queue's owner gives that back. So it still counts
/// while it is worked on, or waits for a retry.
public struct FairQueue<Element> {
    public var pool: Pool
    /// The payers that have elements. The first is served next.
    private var turns: ArraySlice<Payer> = []
    private var queues: [Payer: ArraySlice<Element>] = [:]

    public init(_ name: PoolName, capacity: Int) { pool = Pool(name, capacity: capacity) }

    public var isEmpty: Bool { turns.isEmpty }

    public func contains(_ payer: Payer) -> Bool { queues[payer] != nil }

    /// False: the pool has refused the payer.
    public mutating func add(_ element: Element, amount: Int, for payer: Payer) -> Bool {
        guard pool.take(amount, for: payer) else { return false }
        add(paid: element, for: payer)
        return true
    }

    /// Adds an element whose amount is counted already.
    public mutating func add(paid element: Element, for payer: Payer) {
        if queues[payer] == nil { turns.append(payer) }
        queues[payer, default: []].append(element)
    }

    public mutating func next() -> Element? {
        guard let payer = turns.popFirst() else { return nil }
        let element = queues[payer]?.popFirst()
        if queues[payer]?.isEmpty == true { forget(payer) } else { turns.append(payer) }
        return element
    }

    /// The payers that have elements. It is the first one's turn.
    public var payers: ArraySlice<Payer> { turns }

    /// Like `next`, but the payer keeps the turn until `passTurn`, or until it has no elements.
    public mutating func nextKeepingTurn() -> Element? {
        guard let payer = turns.first else { return nil }
        return queues[payer]?.count == 1 ? next() : queues[payer]?.popFirst()
    }

    public mutating func passTurn() {
        if let payer = turns.popFirst() { turns.append(payer) }
    }

    /// Drops the elements that are no longer wanted on its way. They cost their payer no turn.
    /// `isWanted` is called once for each element that leaves, and for no other.
    public mutating func next(where isWanted: (Element) -> Bool) -> Element? {
        while let payer = turns.first, let element = queues[payer]?.first, !isWanted(element) {
            if queues[payer]?.count == 1 { _ = next() } else { queues[payer]?.removeFirst() }
        }
        return next()
    }

    /// Takes elements out before their turn. It looks at all of the payer's.
    public mutating func remove(of payer: Payer, where isRemoved: (Element) -> Bool) {
        queues[payer]?.removeAll(where: isRemoved)
        guard queues[payer]?.isEmpty == true else { return }
        turns.removeAll { $0 == payer }
        forget(payer)
    }

    /// Takes elements of all payers out, and returns their number. `isRemoved` is called once for each.
    public mutating func removeAll(where isRemoved: (Element) -> Bool) -> Int {
        var removedCount = 0
        for (payer, elements) in queues {
            let kept = elements.filter { !isRemoved($0) }
            removedCount += elements.count - kept.count
            queues[payer] = kept.isEmpty ? nil : kept[...]
        }
        turns = turns.filter(contains)[...]
        return removedCount
    }

    private mutating func forget(_ payer: Payer) {
        queues[payer] = nil
        // This frees the memory that a burst has left.
        if turns.isEmpty {
            turns = []
            queues = [:]
        }
    }
}

extension FairQueue: Sendable where Element: Sendable {}
