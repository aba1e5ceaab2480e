/// Changes that wait to be dealt out to their hooks, oldest first, and each key once.
public struct Backlog: Sendable {
    /// About 40 MB. Beyond it all notes are dropped, and a scan finds their changes again.
    public static let countMax = 200_000

    private var order: ArraySlice<Subject> = []
    private var notes: [Subject: HookNote] = [:]
    /// How many keys have left the backlog so far.
    public private(set) var takenCount = 0
    public var hasOverflowed = false

    public init() {}

    public var count: Int { order.count }

    public mutating func add(_ note: HookNote) {
        if count >= Self.countMax {
            self = Backlog()
            hasOverflowed = true
        }
        var merged = note
        if let earlier = notes[note.subject] {
            merged.event = earlier.event
            merged.event.merge(note.event)
            merged.isFound = earlier.isFound && note.isFound
        } else {
            order.append(note.subject)
        }
        notes[note.subject] = merged
    }

    public mutating func next() -> HookNote? {
        guard let subject = order.popFirst() else { return nil }
        takenCount += 1
        defer { if order.isEmpty { (order, notes) = ([], [:]) } }
        return notes.removeValue(forKey: subject)
    }
}
