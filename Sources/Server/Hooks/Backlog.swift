/// Changes that wait to be dealt out to their hooks, each key once. The records' owners take turns,
/// so that one user's writes do not delay those of another.
public struct Backlog: Sendable {
    /// The memory of a note, besides the bytes of its key.
    private static let noteBytes = 320

    /// The topics of the hooks that this backlog serves.
    public var topics: Set<UInt64> = []
    private var turns: ArraySlice<UInt32> = []
    private var queues: [UInt32: ArraySlice<Subject>] = [:]
    private var notes: [Subject: (note: HookNote, period: Int, isScanned: Bool)] = [:]
    public private(set) var bytes = 0
    /// What a scan has added. It paces itself, and dropping its notes would only start it again.
    private var scannedBytes = 0
    /// The owners whose notes were dropped. A scan must find their changes again.
    public private(set) var dropped: Set<UInt32> = []
    /// The owners whose changes the present scan looks for; nil: all.
    private var sought: Set<UInt32>?
    private var period = 0
    /// How many notes are from earlier periods, and whether the one that was taken last is.
    private var earlierCount = 0
    private var isTakenEarlier = false

    public init() {}

    public var count: Int { notes.count }

    /// Whether all notes from before `beginPeriod` are dealt out.
    /// A note counts as dealt out once `next` is called again.
    public var hasDealtEarlier: Bool { earlierCount == 0 && !isTakenEarlier }

    public mutating func beginPeriod() {
        (period, earlierCount, isTakenEarlier) = (period + 1, notes.count, true)
    }

    /// `isWhole`: the scan looks for all changes, and not only for those that were dropped.
    public mutating func beginScan(isWhole: Bool) {
        (sought, dropped) = (isWhole ? nil : dropped, [])
    }

    public mutating func add(_ note: HookNote, bytesMax: Int = .max) {
        if note.isFound, sought?.contains(note.owner) == false { return }
        if !note.isFound, bytes - scannedBytes > bytesMax { dropLongestQueues() }
        var merged = (note: note, period: period, isScanned: note.isFound)
        if let earlier = notes[note.subject] {
            (merged.period, merged.isScanned) = (earlier.period, earlier.isScanned)
            merged.note.event = earlier.note.event
            merged.note.event.merge(note.event)
            merged.note.isFound = earlier.note.isFound && note.isFound
        } else {
            if queues[note.owner] == nil { turns.append(note.owner) }
            queues[note.owner, default: []].append(note.subject)
            bytes += Self.noteBytes + note.subject.text.count
            if note.isFound { scannedBytes += Self.noteBytes + note.subject.text.count }
        }
        notes[note.subject] = merged
    }

    public mutating func next() -> HookNote? {
        isTakenEarlier = false
        guard let owner = turns.popFirst(), let subject = queues[owner]?.popFirst() else {
            return nil
        }
        if queues[owner]?.isEmpty == true { queues[owner] = nil } else { turns.append(owner) }
        isTakenEarlier = notes[subject]?.period != period
        defer { if turns.isEmpty { (turns, queues, notes) = ([], [:], [:]) } }
        return remove(subject)
    }

    private mutating func remove(_ subject: Subject) -> HookNote? {
        guard let removed = notes.removeValue(forKey: subject) else { return nil }
        if removed.period != period { earlierCount -= 1 }
        bytes -= Self.noteBytes + subject.text.count
        if removed.isScanned { scannedBytes -= Self.noteBytes + subject.text.count }
        return removed.note
    }

    private mutating func dropLongestQueues() {
        let mean = notes.count / queues.count
        for (owner, queue) in queues where queue.count >= mean {
            queues[owner] = nil
            for subject in queue { dropped.insert(remove(subject)?.owner ?? owner) }
        }
        turns = turns.filter { queues[$0] != nil }
    }
}
