import Cluster
import Keyspace

/// The disk of a simulated node: its journal, in order, and how much of the journal is synced.
struct SimulatedRecords: Records {
    enum Item {
        case merged(Entry)
        case own(Entry)
        case epoch(UInt32)
        case cursor(Origin, Cursor)
        case stored(Mark, UInt64)
        case horizon(Stamp)
        case agreedHorizon(Stamp)
        case logPosition(Int)
        case synced(Replica.SyncPoint)
        case left(Origin)
        case relay(Bool)
        case new
        case joined(Stamp)
    }

    private(set) var items: [Item] = []
    private(set) var synced = 0
    private(set) var records: [[UInt8]: Entry] = [:]
    var living: [[UInt8]: Entry] { records.filter { !$0.value.isTombstone } }
    /// How many proposals of the strong log this node has applied.
    private(set) var logPosition = 0
    private let flaw: Flaw?

    init(flaw: Flaw?) { self.flaw = flaw }

    private func lacks(_ entry: Entry) -> Bool {
        guard let existing = records[entry.key] else { return true }
        return switch flaw {
        case .mergedByArrival: true
        case .rankIgnored: entry.stamp > existing.stamp
        default: entry.stamp.replaces(existing.stamp)
        }
    }

    mutating func merge(_ entry: Entry) {
        if apply(entry) { items.append(.merged(entry)) }
    }

    @discardableResult private mutating func apply(_ entry: Entry) -> Bool {
        guard lacks(entry) else { return false }
        if entry.isSplice, records[entry.key]?.stamp != entry.base { return false }
        records[entry.key] = entry.whole
        return true
    }

    mutating func commitOwnChange(_ entry: Entry) {
        items.append(.own(entry))
        apply(entry)
    }
    mutating func persist(_ cursor: Cursor, of origin: Origin) {
        items.append(.cursor(origin, cursor))
    }
    mutating func dropCursor(of origin: Origin) { items.append(.left(origin)) }
    mutating func persistRelay(isPending isOwed: Bool) { items.append(.relay(isOwed)) }
    // These nodes never get a map.
    func group(of entry: Entry, under map: Placement) -> Int? { nil }
    func persist(_ inventory: Inventory) {}
    mutating func keepNew() { items.append(.new) }
    mutating func persistFirstCopyComplete(upTo complete: Stamp) { items.append(.joined(complete)) }
    mutating func persistStoredMark(_ mark: Mark, sequence: UInt64) {
        items.append(.stored(mark, sequence))
    }
    mutating func keep(_ point: Replica.SyncPoint) { items.append(.synced(point)) }

    func entries(after stamp: Stamp) -> [Entry] {
        records.values.filter { $0.stamp > stamp }.sorted {
            ($0.stamp, $0.key[0]) < ($1.stamp, $1.key[0])
        }
    }

    mutating func dropTombstones(upTo stamp: Stamp) {
        items.append(.horizon(stamp))
        removeTombstones(upTo: stamp, agreed: false)
    }

    mutating func dropAgreedTombstones(upTo stamp: Stamp) {
        items.append(.agreedHorizon(stamp))
        removeTombstones(upTo: stamp, agreed: true)
    }

    private mutating func removeTombstones(upTo stamp: Stamp, agreed: Bool) {
        records = records.filter { _, entry in
            !entry.isTombstone || entry.stamp > stamp || entry.stamp.isAgreed != agreed
        }
    }

    mutating func advanceLog(to position: Int) {
        guard position > logPosition else { return }
        items.append(.logPosition(position))
        logPosition = position
    }

    mutating func sync(_ count: Int) { synced = max(synced, count) }
    var count: Int { items.count }

    /// The origins that this node still reads, according to its synced journal.
    var followed: Set<Origin> {
        var origins: Set<Origin> = []
        for item in items[..<synced] {
            if case .cursor(let origin, _) = item { origins.insert(origin) }
            if case .left(let origin) = item { origins.remove(origin) }
        }
        return origins
    }

    /// The keys that this node has spliced since its last sync began.
    var splicedKeys: [[UInt8]] {
        var keys: [[UInt8]] = []
        for item in items.reversed() {
            if case .synced = item { break }
            if case .own(let entry) = item, entry.isSplice { keys.append(entry.key) }
        }
        return keys
    }

    /// Simulates a power cut: some or all unsynced items are lost.
    mutating func crash(keeping extra: Int) {
        items.removeLast(items.count - min(items.count, synced + extra))
        synced = items.count
        records = [:]
        logPosition = 0
        for item in items {
            switch item {
            case .merged(let entry), .own(let entry): apply(entry)
            case .horizon(let stamp): removeTombstones(upTo: stamp, agreed: false)
            case .agreedHorizon(let stamp): removeTombstones(upTo: stamp, agreed: true)
            case .logPosition(let position): logPosition = position
            default: break
            }
        }
    }

    /// Begins an epoch, which is on disk before any other node sees it.
    mutating func recover() -> (epoch: UInt32, Replica.Recovered) {
        var found = Replica.Recovered()
        var epoch: UInt32 = 0
        var base: UInt64 = 0
        for item in items {
            switch item {
            case .merged, .agreedHorizon, .logPosition: break
            case .left(let origin): found.cursors[origin] = nil
            case .relay(let isOwed): found.hasPendingRelay = isOwed
            case .new: found.isNew = true
            case .joined(let complete):
                found.isNew = false
                found.copied = complete
            case .own(let entry): found.unstored.append(entry.whole)
            case .epoch(let number):
                epoch = number
                base = 0
            case .cursor(let origin, let cursor):
                found.cursors[origin] = cursor
            case .stored(let mark, let sequence):
                if mark.position > base {
                    found.unstored.removeFirst(
                        min(found.unstored.count, Int(mark.position - base)))
                }
                base = max(base, mark.position)
                found.stored = mark
                found.storedSequence = sequence
            case .horizon(let stamp): found.horizon = stamp
            case .synced(let point): found.point = point
            }
        }
        if found.isNew {
            // Records of an interrupted copy may exist on this node alone.
            if !found.cursors.isEmpty { found.hasPendingRelay = true }
            found.cursors = [:]
        }
        found.last = Mark(epoch, base + UInt64(found.unstored.count))
        items.append(.epoch(epoch + 1))
        synced = items.count
        return (epoch + 1, found)
    }
}

/// A simulated splice holds the stamp of its base, then the resulting value.
extension Entry {
    func splice(on base: Stamp) -> Entry {
        var packer = Packer()
        packer.put(base)
        var splice = Entry(key: key, value: packer.bytes + value, stamp: stamp)
        splice.isSplice = true
        return splice
    }

    var base: Stamp {
        var from = Unpacker(value)
        return from.readStamp()
    }

    var whole: Entry {
        guard isSplice else { return self }
        return Entry(key: key, value: Array(value[MemoryLayout<Stamp>.size...]), stamp: stamp)
    }
}

/// A subject of the simulated engine. An append names the sequence that it expects, and trimming
/// removes the oldest messages.
struct SimulatedSubject<Message> {
    private(set) var messages: [(sequence: UInt64, previous: UInt64, message: Message)] = []
    private(set) var last: UInt64 = 0

    mutating func append(_ message: Message, expecting: UInt64) -> Appended {
        guard expecting == last else { return .refused(last: last) }
        // Skip some sequences, as if other subjects of the stream had used them.
        last += expecting % 3 + 1
        messages.append((last, expecting, message))
        return .stored(last)
    }

    /// Forgets the last messages, whose sequences are then given out again.
    mutating func loseTail(count: Int) {
        guard let first = messages.suffix(count).first else { return }
        last = first.previous
        messages.removeAll { $0.sequence > last }
    }

    mutating func trim(through sequence: UInt64) {
        messages.removeAll { $0.sequence <= sequence }
    }

    /// The last message stays: it holds the sequence.
    mutating func trim(to count: Int) {
        messages.removeFirst(max(0, messages.count - max(1, count)))
    }
}
