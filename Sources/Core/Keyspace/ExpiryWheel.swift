import Safety

/// Schedules record expiries: a hierarchical timing wheel of doubly linked lists whose links are
/// stored in the records.
///
/// A record with an expiry is in exactly one list, so changing its expiry leaves no stale entries.
/// A million records due at once share one list, which is processed a few records at a time. Four
/// levels of 256 lists: ticks of 16 ms, then 4 s, 17 min and 3 days; a record due in more than two
/// years waits in the last list and is rescheduled later. One more list has the parked records: they
/// are due, but may not be removed yet.
///
/// It is safe because it owns the heads of its lists, and reaches records only in calls that take
/// the unsafe `RecordSpace`.
@safe struct ExpiryWheel: ~Copyable {
    static let tickShift: Int64 = 4
    static let levels = 4
    static let listsPerLevel = 256
    private static let parkedList = levels * listsPerLevel
    private static let lists = parkedList + 1

    private let heads: UnsafeMutablePointer<Ref>
    /// One bit for each list that has a record. Every turn asks for the next of those.
    private var occupied = InlineArray<17, UInt64>(repeating: 0)
    /// The tick being processed. All earlier ticks are done.
    private(set) var tick: Int64 = 0
    private(set) var count = 0
    /// The parked records are on their way back into the wheel.
    private var isUnparking = false

    init() {
        unsafe heads = .allocate(capacity: ExpiryWheel.lists)
        unsafe heads.initialize(repeating: 0, count: ExpiryWheel.lists)
    }

    deinit { unsafe heads.deallocate() }

    static let bytes = lists * MemoryLayout<Ref>.stride

    // MARK: Linking

    /// Puts a record with an expiry into the list it belongs to.
    mutating func link(_ ref: Ref, in records: RecordSpace) {
        // An empty wheel's tick may be stale, so restart it at the record's timestamp.
        if count == 0 { tick = unsafe records[ref].timestamp >> ExpiryWheel.tickShift }
        unsafe addToList(ref, in: records)
    }

    private mutating func addToList(_ ref: Ref, in records: RecordSpace, parks: Bool = false) {
        let record = unsafe records[ref]
        let due = unsafe record.expiresAt >> ExpiryWheel.tickShift
        let list = parks ? ExpiryWheel.parkedList : listIndex(forTick: due)
        let next = unsafe heads[list]
        unsafe record.wheelNext = next
        unsafe record.wheelPrevious = ExpiryWheel.headMark(ofList: list)
        if next != 0 { unsafe records[next].wheelPrevious = ref }
        unsafe heads[list] = ref
        occupied[list >> 6] |= 1 &<< UInt64(list & 63)
        count += 1
    }

    mutating func unlink(_ ref: Ref, in records: RecordSpace) {
        let record = unsafe records[ref]
        let next = unsafe record.wheelNext
        let previous = unsafe record.wheelPrevious
        if next != 0 { unsafe records[next].wheelPrevious = previous }
        if let list = ExpiryWheel.listIndex(ofHeadMark: previous) {
            unsafe heads[list] = next
            if next == 0 { occupied[list >> 6] &= ~(1 &<< UInt64(list & 63)) }
        } else {
            unsafe records[previous].wheelNext = next
        }
        count -= 1
    }

    /// Updates the neighbours' links after a record has moved.
    mutating func relinkMovedRecord(to new: Ref, in records: RecordSpace) {
        let record = unsafe records[new]
        let next = unsafe record.wheelNext
        let previous = unsafe record.wheelPrevious
        if next != 0 { unsafe records[next].wheelPrevious = new }
        if let list = ExpiryWheel.listIndex(ofHeadMark: previous) {
            unsafe heads[list] = new
        } else {
            unsafe records[previous].wheelNext = new
        }
    }

    // MARK: Processing due records

    /// Returns the next expired record. It is still linked, and the caller removes it. Returns 0 if
    /// there is none or the step budget is used up. A record that `mustStay` is parked instead.
    ///
    /// If the clock steps back, so does the wheel. Lists are then visited too early, never too
    /// late. A record that is not yet due is moved to its proper list.
    mutating func nextExpired(
        at now: Int64, in records: RecordSpace, budget: inout Int, mustStay: (Ref) -> Bool
    ) -> Ref {
        let nowTick = max(0, now) >> ExpiryWheel.tickShift
        tick = count == 0 ? nowTick : min(tick, nowTick)
        while isUnparking, hasParkedRecords {
            guard budget > 0 else { return 0 }
            budget -= 1
            unsafe relink(heads[ExpiryWheel.parkedList], in: records)
        }
        isUnparking = false
        while tick < nowTick {
            for level in (1..<ExpiryWheel.levels).reversed()
            where tick & (1 << Int64(level * 8) - 1) == 0 {
                let list = level << 8 | Int(tick >> Int64(level * 8) & 255)
                while unsafe heads[list] != 0 {
                    guard budget > 0 else { return 0 }
                    budget -= 1
                    unsafe relink(heads[list], in: records)
                }
            }
            let list = Int(tick & 255)
            while unsafe heads[list] != 0 {
                guard budget > 0 else { return 0 }
                budget -= 1
                let ref = unsafe heads[list]
                let isDue = unsafe records[ref].expiresAt <= now
                if isDue, !mustStay(ref) { return ref }
                unsafe relink(ref, in: records, parks: isDue)
            }
            guard budget > 0 else { return 0 }
            budget -= 1
            tick = min(nowTick, nextTick)
        }
        return 0
    }

    /// Lets `nextExpired` look at the parked records again.
    mutating func unparkRecords() { isUnparking = hasParkedRecords }

    private var hasParkedRecords: Bool { occupied[ExpiryWheel.parkedList >> 6] != 0 }

    /// When to call `nextExpired` again, in milliseconds: at or shortly before the next expiry. nil
    /// if no record has an expiry, or all of them are parked.
    @inline(always) var nextDueMs: Int64? {
        guard count > 0 else { return nil }
        if isUnparking { return tick << ExpiryWheel.tickShift }
        var earliest = Int64.max
        for level in 0..<ExpiryWheel.levels {
            let shift = Int64(level * 8)
            let current = tick >> shift
            // The current span's list was redistributed when the wheel entered the span, so its
            // records belong to the next lap. At the span's first tick this has not happened yet.
            let first = tick & (1 << shift - 1) == 0 ? current : current + 1
            guard let ahead = distanceToOccupiedList(level: level, from: Int(first & 255)) else {
                continue
            }
            earliest = min(earliest, (first + Int64(ahead)) << shift + 1)
        }
        return earliest == .max ? nil : earliest << ExpiryWheel.tickShift
    }

    // MARK: Private parts

    private mutating func relink(_ ref: Ref, in records: RecordSpace, parks: Bool = false) {
        unsafe unlink(ref, in: records)
        unsafe addToList(ref, in: records, parks: parks)
    }

    @inline(always)
    private func listIndex(forTick due: Int64) -> Int {
        let last = tick + (1 << Int64(ExpiryWheel.levels * 8)) - 1
        let due = min(max(due, tick), last)
        var level = 0
        while due - tick >= 1 << Int64(level * 8 + 8) { level += 1 }
        return level << 8 | Int(due >> Int64(level * 8) & 255)
    }

    /// The next tick at which there may be anything to do.
    private var nextTick: Int64 {
        let next = tick + 1
        if let ahead = distanceToOccupiedList(level: 0, from: Int(next & 255)),
            (next + Int64(ahead)) >> 8 == tick >> 8
        {
            return next + Int64(ahead)
        }
        // A level's lists become due at ticks whose lower bits are all zero. If the lower levels
        // are empty, there is no work before such a tick.
        var level = 1
        while level + 1 < ExpiryWheel.levels, isEmpty(level: level - 1), isEmpty(level: level) {
            level += 1
        }
        return (tick | (1 << Int64(level * 8) - 1)) + 1
    }

    private func isEmpty(level: Int) -> Bool {
        distanceToOccupiedList(level: level, from: 0) == nil
    }

    /// How many lists of a level come before the first that has a record, from `start` on and around.
    @inline(always)
    private func distanceToOccupiedList(level: Int, from start: Int) -> Int? {
        let occupied = occupied.span
        var distance = 0
        while distance < ExpiryWheel.listsPerLevel {
            let list = (start &+ distance) & 255
            let bits = occupied[level << 2 | list >> 6] &>> UInt64(list & 63)
            if bits != 0 { return distance &+ bits.trailingZeroBitCount }
            distance &+= 64 &- list & 63
        }
        return nil
    }

    private static func headMark(ofList list: Int) -> Ref { Ref(truncatingIfNeeded: list + 1) }

    private static func listIndex(ofHeadMark mark: Ref) -> Int? {
        mark <= Ref(lists) ? Int(mark) - 1 : nil
    }

    /// Checks the links of every list and visits each ref; for the audit.
    func audit(_ records: RecordSpace, _ visit: (Ref) -> Void) {
        var seen = 0
        for list in 0..<ExpiryWheel.lists {
            var previous = ExpiryWheel.headMark(ofList: list)
            var ref = unsafe heads[list]
            let isMarked = occupied[list >> 6] >> UInt64(list & 63) & 1 == 1
            invariant(isMarked == (ref != 0), "a list of the wheel has the wrong mark")
            while ref != 0 {
                unsafe invariant(
                    records[ref].wheelPrevious == previous, "the wheel's links are broken")
                seen += 1
                visit(ref)
                previous = ref
                ref = unsafe records[ref].wheelNext
            }
        }
        invariant(seen == count, "the wheel's records are miscounted")
    }
}
