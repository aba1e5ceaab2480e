import Safety
/// The deadlines of one shard: up to `capacity` of them, each known by a small number, usually the
/// slot of its connection.
///
/// There are eight levels of 64 slots, and one slot spans the whole level below. A deadline's level
/// is the highest base-64 digit in which it differs from the current tick. So setting, moving and
/// cancelling take a few stores, and a deadline cascades at most once per level. A bitmap marks the
/// occupied slots, so skipping even days of empty slots costs nothing. An idle shard can sleep
/// until `nextDeadlineMs` without ticks.
///
/// A deadline never fires early, and late by less than a tick plus the caller's own delay. Those
/// that fall due together fire in the order of their ticks. All times are milliseconds of one
/// monotonic clock.
///
/// **Lazy deadlines.** A timeout that each request pushes back ("idle for 60 s") should not touch
/// the wheel at each request. The owner keeps the true deadline in its own slot and overwrites it:
/// one store. The wheel holds an older, earlier one. When that fires, the owner compares, and
/// if the true deadline lies ahead, schedules it and goes on. So a busy connection costs the wheel
/// one operation a timeout instead of one a request. A deadline that moves *earlier* has to be
/// scheduled at once.
public struct TimerWheel: ~Copyable {
    /// 8 ms: fine enough for any network timeout, coarse enough that thousands of connections
    /// opened in one burst time out in a handful of wake-ups.
    public static let tickMs: UInt64 = 1 << tickBits

    private static let tickBits: UInt64 = 3
    private static let digitBits: UInt64 = 6
    private static let slotsPerLevel = 64
    private static let levels = 8

    /// Eight base-64 digits of ticks: 71,000 years after boot. Later deadlines are clamped to this
    /// value, which means never.
    private static let tickMax: UInt64 = 1 << (digitBits * UInt64(levels)) - 1

    /// The list heads come first in memory: one per slot, then the head of the expired list.
    private static let expiredHead = UInt32(slotsPerLevel * levels)
    private static let headCount = slotsPerLevel * levels + 1

    /// An entry's list neighbours and its position on the wheel. 16 bytes: four per cache line.
    struct Entry: Zeroable {
        var next: UInt32
        var prev: UInt32
        /// The upper bits hold the tick, and the lowest 16 hold the head's number plus one. So
        /// zeroed memory from the kernel means "not scheduled".
        var position: UInt64

        var head: UInt32 { UInt32(truncatingIfNeeded: position & 0xffff) &- 1 }
        var tick: UInt64 { position >> 16 }
    }

    private var entries: PagedArray<Entry>
    private var occupied: InlineArray<8, UInt64> = .init(repeating: 0)
    /// The last tick that was handled. All entries on the wheel are later.
    private var elapsed: UInt64

    /// The ids are `0 ..< capacity`.
    public let capacity: Int
    /// The number of scheduled deadlines, including expired ones that were not yet taken.
    public private(set) var scheduledCount = 0

    public init(capacity: Int, nowMs: UInt64) throws(SystemError) {
        invariant(
            capacity >= 0 && capacity < Int(UInt32.max) - TimerWheel.headCount,
            "a timer wheel of \(capacity) entries")
        entries = try PagedArray(count: capacity + TimerWheel.headCount)
        self.capacity = capacity
        elapsed = min(nowMs >> TimerWheel.tickBits, TimerWheel.tickMax - 1)
        for head in 0..<UInt32(TimerWheel.headCount) {
            entries[Int(head)] = Entry(next: head, prev: head, position: 0)
        }
    }

    /// Sets or moves the deadline of `id`. A deadline in the past fires at the next tick, not in
    /// the current round, so that a faulty caller can't make that round endless.
    public mutating func schedule(_ id: UInt32, at deadlineMs: UInt64) {
        let index = self.entryIndex(of: id)
        if entries[Int(index)].position != 0 { remove(index) }
        let rounding = TimerWheel.tickMs - 1
        let tick = (deadlineMs >> TimerWheel.tickBits) + (deadlineMs & rounding == 0 ? 0 : 1)
        scheduledCount += 1
        insert(index, at: min(max(tick, elapsed + 1), TimerWheel.tickMax))
    }

    /// Cancels the deadline of `id`, even if it has expired and was not yet taken. Does nothing if
    /// there is none.
    public mutating func cancel(_ id: UInt32) {
        let index = self.entryIndex(of: id)
        if entries[Int(index)].position != 0 { remove(index) }
    }

    public func isScheduled(_ id: UInt32) -> Bool {
        entries[Int(entryIndex(of: id))].position != 0
    }

    /// Advances the wheel to `nowMs`. `nextExpired` then returns the expired deadlines. A clock
    /// that stands still or goes back changes nothing.
    public mutating func advance(to nowMs: UInt64) {
        let target = min(nowMs >> TimerWheel.tickBits, TimerWheel.tickMax - 1)
        guard target > elapsed else { return }
        while let slot = firstOccupiedSlot(), slot.tick <= target {
            elapsed = slot.tick
            cascade(head: slot.head)
        }
        elapsed = target
    }

    /// Removes the earliest expired deadline and returns its id. To limit the work of a turn, the
    /// caller may leave the rest for the next turn.
    public mutating func nextExpired() -> UInt32? {
        let index = entries[Int(TimerWheel.expiredHead)].next
        guard index != TimerWheel.expiredHead else { return nil }
        remove(index)
        return index - UInt32(TimerWheel.headCount)
    }

    /// When to call `advance` next, or nil when nothing is scheduled.
    ///
    /// It is never later than the next deadline fires. It is exact for a near deadline. For a far
    /// one it is the start of that deadline's slot, and the next result is more precise. So a
    /// timeout of a minute costs two wake-ups.
    public var nextDeadlineMs: UInt64? {
        if entries[Int(TimerWheel.expiredHead)].next != TimerWheel.expiredHead {
            return elapsed << TimerWheel.tickBits
        }
        return firstOccupiedSlot().map { $0.tick << TimerWheel.tickBits }
    }

    private func entryIndex(of id: UInt32) -> UInt32 {
        invariant(id < UInt32(capacity), "timer \(id) of \(capacity)")
        return id + UInt32(TimerWheel.headCount)
    }

    /// The earliest occupied slot. Lower levels are earlier: a level's entries share their higher
    /// digits with the current tick, and those of the level above don't. Bits at or below the
    /// current tick's digit are never set.
    private func firstOccupiedSlot() -> (tick: UInt64, head: UInt32)? {
        for level in 0..<TimerWheel.levels where occupied[level] != 0 {
            let slot = UInt64(occupied[level].trailingZeroBitCount)
            let low = TimerWheel.digitBits * UInt64(level)
            let high = low + TimerWheel.digitBits
            let tick = (elapsed >> high) << high | slot << low
            return (tick, UInt32(level * TimerWheel.slotsPerLevel) + UInt32(slot))
        }
        return nil
    }

    /// Cascades a due slot into the lower levels. Expired entries go to the expired list.
    private mutating func cascade(head: UInt32) {
        occupied[Int(head) / TimerWheel.slotsPerLevel] &= ~(1 << (UInt64(head) & 63))
        var index = entries[Int(head)].next
        entries[Int(head)].next = head
        entries[Int(head)].prev = head
        while index != head {
            let next = entries[Int(index)].next
            insert(index, at: entries[Int(index)].tick)
            index = next
        }
    }

    /// Appends an unlinked entry to the list for its tick.
    private mutating func insert(_ index: UInt32, at tick: UInt64) {
        var head = TimerWheel.expiredHead
        if tick > elapsed {
            let highestBit = 63 - (tick ^ elapsed).leadingZeroBitCount
            let level = highestBit / Int(TimerWheel.digitBits)
            let slot = tick >> (TimerWheel.digitBits * UInt64(level)) & 63
            head = UInt32(level * TimerWheel.slotsPerLevel) + UInt32(slot)
            occupied[level] |= 1 << slot
        }
        let last = entries[Int(head)].prev
        entries[Int(index)] = Entry(next: head, prev: last, position: tick << 16 | UInt64(head + 1))
        entries[Int(last)].next = index
        entries[Int(head)].prev = index
    }

    private mutating func remove(_ index: UInt32) {
        let entry = entries[Int(index)]
        entries[Int(entry.prev)].next = entry.next
        entries[Int(entry.next)].prev = entry.prev
        entries[Int(index)].position = 0
        scheduledCount -= 1
        let head = Int(entry.head)
        if entry.prev == entry.next && entry.prev == entry.head
            && entry.head != TimerWheel.expiredHead
        {
            occupied[head / TimerWheel.slotsPerLevel] &= ~(1 << (UInt64(head) & 63))
        }
    }
}
