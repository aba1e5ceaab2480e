import Pools

/// Changes that wait to be dealt out to their hooks, each key once. The records' owners take turns,
/// so that one user's writes do not delay those of another.
public struct Backlog: Sendable {
    private struct Entry {
        var note: HookNote
        let period: Int
        let payer: Tenant
    }

    /// The memory of a note, besides the bytes of its key.
    private static let noteBytes = 320

    /// The topics of the hooks that this backlog serves.
    public var topics: Set<UInt64> = []
    private var queue = FairQueue<Subject>(.hookQueue, capacity: 0)
    private var notes: [Subject: Entry] = [:]
    public var missed = MissedChanges()
    /// What the present scan looks for; nil: all changes.
    public var sought: MissedChanges?
    private var period = 0
    /// How many notes are from earlier periods, and whether the one that was taken last is.
    private var earlierCount = 0
    private var isTakenEarlier = false

    public init() {}

    public var count: Int { notes.count }
    public var bytes: Int { queue.pool.count }

    /// Whether all notes from before `beginPeriod` are dealt out.
    /// A note counts as dealt out once `next` is called again.
    public var hasDealtEarlier: Bool { earlierCount == 0 && !isTakenEarlier }

    public mutating func beginPeriod() {
        period = period + 1
        earlierCount = notes.count
        isTakenEarlier = true
    }

    public mutating func add(_ note: HookNote, bytesMax: Int = .max) {
        if note.isFound, sought?.includes(note) == false { return }
        if let earlier = notes[note.subject]?.note {
            var merged = note
            merged.event = earlier.event
            merged.event.merge(note.event)
            merged.isFound = earlier.isFound && note.isFound
            merged.sinceMs = min(earlier.sinceMs, note.sinceMs)
            notes[note.subject]?.note = merged
            return
        }
        let bytes = Self.noteBytes + note.subject.text.count
        queue.pool.capacity = bytesMax
        if note.isFound {
            // A scan paces itself, and a refusal would only start it again.
            queue.pool.forceAcquire(bytes, for: note.payer)
            queue.enqueue(alreadyCounted: note.subject, for: note.payer)
        } else if !queue.tryEnqueue(note.subject, amount: bytes, for: note.payer) {
            return missed.add(MissedChanges(of: note.payer, sinceMs: note.sinceMs))
        }
        notes[note.subject] = Entry(note: note, period: period, payer: note.payer)
    }

    public mutating func takeMissed() -> MissedChanges {
        defer { missed = MissedChanges() }
        return missed
    }

    public mutating func next() -> HookNote? {
        isTakenEarlier = false
        guard let subject = queue.popNext(), let entry = notes.removeValue(forKey: subject) else {
            return nil
        }
        queue.pool.release(Self.noteBytes + subject.text.count, from: entry.payer)
        isTakenEarlier = entry.period != period
        if isTakenEarlier { earlierCount -= 1 }
        if queue.isEmpty { notes = [:] }
        return entry.note
    }
}
