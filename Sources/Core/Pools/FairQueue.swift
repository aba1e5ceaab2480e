/// A queue whose tenants take turns. The elements of one tenant keep their order.
///
/// An element holds its amount of `pool` until the queue's owner releases it. So it still counts
/// while it is worked on, or waits for a retry.
public struct FairQueue<Element> {
    public var pool: Pool
    /// The tenants that have elements. The first is served next.
    private var turns: ArraySlice<Tenant> = []
    private var queues: [Tenant: ArraySlice<Element>] = [:]

    public init(_ name: PoolName, capacity: Int) { pool = Pool(name, capacity: capacity) }

    public var isEmpty: Bool { turns.isEmpty }

    public func contains(_ tenant: Tenant) -> Bool { queues[tenant] != nil }

    /// False: the pool has refused the tenant.
    public mutating func tryEnqueue(_ element: Element, amount: Int, for tenant: Tenant) -> Bool {
        guard pool.tryAcquire(amount, for: tenant) else { return false }
        enqueue(alreadyCounted: element, for: tenant)
        return true
    }

    /// Adds an element whose amount is counted already.
    public mutating func enqueue(alreadyCounted element: Element, for tenant: Tenant) {
        if queues[tenant] == nil { turns.append(tenant) }
        queues[tenant, default: []].append(element)
    }

    public mutating func popNext() -> Element? {
        guard let tenant = turns.popFirst() else { return nil }
        let element = queues[tenant]?.popFirst()
        if queues[tenant]?.isEmpty == true { removeQueue(of: tenant) } else { turns.append(tenant) }
        return element
    }

    /// The tenants that have elements. It is the first one's turn.
    public var tenants: ArraySlice<Tenant> { turns }

    /// Like `popNext`, but the tenant keeps the turn until `yieldTurn`, or until it has no
    /// elements.
    public mutating func popNextKeepingTurn() -> Element? {
        guard let tenant = turns.first else { return nil }
        return queues[tenant]?.count == 1 ? popNext() : queues[tenant]?.popFirst()
    }

    public mutating func yieldTurn() {
        if let tenant = turns.popFirst() { turns.append(tenant) }
    }

    /// Drops the elements that are no longer wanted on its way. They cost their tenant no turn.
    /// `isWanted` is called once for each element that leaves, and for no other.
    public mutating func popNext(where isWanted: (Element) -> Bool) -> Element? {
        while let tenant = turns.first, let element = queues[tenant]?.first, !isWanted(element) {
            if queues[tenant]?.count == 1 { _ = popNext() } else { queues[tenant]?.removeFirst() }
        }
        return popNext()
    }

    /// Removes elements before their turn. It checks all of the tenant's elements.
    public mutating func removeAll(of tenant: Tenant, where isRemoved: (Element) -> Bool) {
        queues[tenant]?.removeAll(where: isRemoved)
        guard queues[tenant]?.isEmpty == true else { return }
        turns.removeAll { $0 == tenant }
        removeQueue(of: tenant)
    }

    /// Removes elements of all tenants, and returns their number. `isRemoved` is called once for
    /// each.
    public mutating func removeAll(where isRemoved: (Element) -> Bool) -> Int {
        var removedCount = 0
        for (tenant, elements) in queues {
            let kept = elements.filter { !isRemoved($0) }
            removedCount += elements.count - kept.count
            queues[tenant] = kept.isEmpty ? nil : kept[...]
        }
        turns = turns.filter(contains)[...]
        return removedCount
    }

    private mutating func removeQueue(of tenant: Tenant) {
        queues[tenant] = nil
        // This frees the memory that a burst has left.
        if turns.isEmpty {
            turns = []
            queues = [:]
        }
    }
}

extension FairQueue: Sendable where Element: Sendable {}
