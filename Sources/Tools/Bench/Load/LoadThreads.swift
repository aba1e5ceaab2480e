/// What the main thread reads of the figures of any load thread.
protocol LoadFigures: ~Copyable {
    init()
    mutating func merge(_ other: borrowing Self)
    var progressSoFar: UInt64 { get }
    var failure: String? { get }
}

/// Threads that each count into figures of their own.
@safe struct LoadThreads<Figures: LoadFigures & ~Copyable>: ~Copyable {
    let count: Int
    let figures: UnsafeMutablePointer<Figures>
    var threads: [ThreadHandle] = []

    init(count: Int) {
        self.count = count
        unsafe figures = .allocate(capacity: count)
        for place in 0..<count { unsafe (figures + place).initialize(to: Figures()) }
    }

    deinit {
        unsafe figures.deinitialize(count: count)
        unsafe figures.deallocate()
    }

    /// Replies or events counted so far.
    var progress: UInt64 {
        var sum: UInt64 = 0
        for place in 0..<count {
            sum += unsafe figures[place].progressSoFar
        }
        return sum
    }

    /// Waits until all threads have ended.
    mutating func join() {
        for thread in threads { thread.join() }
        threads = []
    }

    var failure: String? {
        for place in 0..<count {
            if let failure = unsafe figures[place].failure { return failure }
        }
        return nil
    }

    /// The combined counters of all threads. Call this after `join`.
    func merged() -> Figures {
        var all = Figures()
        for place in 0..<count { unsafe all.merge(figures[place]) }
        return all
    }
}
