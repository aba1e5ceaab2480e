import Buffers
import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// The streams that asked for raw or named events, and the data lines that they share.
struct StreamForms {
    private struct RawData { weak var bytes: SharedBytes? }

    private let memory: ClientMemory
    /// By connection.
    private var forms = SplitMap<EventStreamFormat>()
    /// The data of the last event, as JSON and raw. All of its subscribers share it.
    private var last: [(shard: Int, seq: UInt64, data: SharedBytes)?] = [nil, nil]
    /// The raw data of long events that streams still read, by the event that it keeps alive.
    private var rawOfLongEvents: [ObjectIdentifier: RawData] = [:]

    init(countedIn memory: ClientMemory) { self.memory = memory }

    func form(of connection: UInt32) -> EventStreamFormat? { forms[UInt64(connection)] }

    mutating func setForm(_ form: EventStreamFormat?, of connection: UInt32) {
        forms[UInt64(connection)] = form
        last = [nil, nil]
    }

    /// The data lines of an event, laid out as a `LongEvent`. If many streams may get the event, it
    /// lies in `frame` or in `long`.
    mutating func data(
        of event: RawSpan, isRaw: Bool, frame: EventFrame?, long: SharedBytes?,
        replies: inout ReplyMemory
    ) -> SharedBytes {
        if let long { return isRaw ? rawData(of: event, in: long, replies: &replies) : long }
        let id = frame.map { (shard: $0.shard, seq: $0.change.seq) }
        let slot = isRaw ? 1 : 0
        if let id, let last = last[slot], (last.shard, last.seq) == id { return last.data }
        let data: SharedBytes
        if isRaw, let raw = rawLines(of: event, replies: &replies) {
            data = raw
        } else {
            data = SharedBytes(LongEvent.byteCount(textBytes: event.count), countedIn: memory) {
                LongEvent.write(into: &$0) { $0.write(event) }
            }
        }
        if let id { last[slot] = (id.shard, id.seq, data) }
        return data
    }

    /// One copy serves all streams of this shard that read the same long event.
    private mutating func rawData(
        of event: RawSpan, in long: SharedBytes, replies: inout ReplyMemory
    ) -> SharedBytes {
        if let known = rawOfLongEvents[ObjectIdentifier(long)]?.bytes { return known }
        let raw = rawLines(of: event, replies: &replies)
        raw?.source = long
        let made = raw ?? long
        // Only a full dictionary is swept, and it then gets capacity for as many again.
        if rawOfLongEvents.count == rawOfLongEvents.capacity {
            rawOfLongEvents = rawOfLongEvents.filter { $0.value.bytes != nil }
            rawOfLongEvents.reserveCapacity(2 * rawOfLongEvents.count)
        }
        rawOfLongEvents[ObjectIdentifier(long)] = RawData(bytes: made)
        return made
    }

    /// Nil: the event stays JSON, because it has too many lines, or is long and finds no memory.
    private func rawLines(of event: RawSpan, replies: inout ReplyMemory) -> SharedBytes? {
        replies.chargeRenderBudget(event.count)
        replies.dropUnusedTexts(for: event.count)
        guard event.count <= ReplyMemory.copiedBytesMax || memory.hasCapacity(for: event.count),
            let lines = EventStreamFormat.rawData(of: event)
        else { return nil }
        return SharedBytes(lines.count + 2, countedIn: memory) { writer in
            writer.write(lines.bytes)
            HTTPChunkWriter.writeChunkEnd(into: &writer)
        }
    }
}
