import Buffers
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// The streams that asked for raw or named events.
struct StreamForms {
    var forms = SplitMap<EventStreamFormat>()
    /// The data of the last event, as JSON and raw. All of its subscribers share it.
    var last: [(shard: Int, seq: UInt64, data: SharedBytes)?] = [nil, nil]
    /// The raw data of long events that streams still read, by the event that it keeps alive.
    var rawDataOfLongEvents: [ObjectIdentifier: RawData] = [:]

    struct RawData { weak var bytes: SharedBytes? }
}

extension StreamForms {
    static func setForm(_ form: EventStreamFormat?, of stream: SubscriberID, on shard: inout Shard)
    {
        shard[.live].forms.forms[stream] = form
        shard[.live].forms.last = [nil, nil]
        if form != nil {
            shard[.subscribers][stream].flags.insert(.hasForm)
        }
    }

    /// Sends an event's JSON in the stream's form. Many streams may get the event: then it lies in
    /// `frame` or in `long`.
    @inline(never)
    static func sendEventInForm(
        to stream: SubscriberID, text event: RawSpan, withID: Bool, skipped: UInt32 = 0,
        of frame: EventFrame? = nil, long: SharedBytes? = nil, on shard: inout Shard
    ) {
        guard let form = shard[.live].forms.forms[stream] else { return }
        let name = form.nameLine(of: event)
        let data: SharedBytes
        if let long {
            data = form.isRaw ? rawData(of: event, in: long, on: &shard) : long
        } else {
            data = Self.dataLines(of: event, isRaw: form.isRaw, frame: frame, on: &shard)
        }
        // The name must stay with its data, so it follows the lag notice and the end of the last
        // message.
        StreamOutput.sendBytes(
            to: stream, capacity: name.count + EventStream.laggedBytesMax, on: &shard
        ) { _, writer in
            if skipped > 0 { EventStream.writeLagged(skipped: UInt64(skipped), into: &writer) }
            writer.write(name.bytes)
        }
        StreamOutput.sendDataLines(to: stream, bytes: data, withID: withID, on: &shard)
    }

    /// One copy serves all streams of this shard that read the same long event.
    private static func rawData(of event: RawSpan, in long: SharedBytes, on shard: inout Shard)
        -> SharedBytes
    {
        if let known = shard[.live].forms.rawDataOfLongEvents[ObjectIdentifier(long)]?.bytes {
            return known
        }
        let raw = rawLines(of: event, on: &shard)
        raw?.source = long
        let made = raw ?? long
        // Only a full dictionary is swept, and it then gets capacity for as many again.
        if shard[.live].forms.rawDataOfLongEvents.count
            == shard[.live].forms.rawDataOfLongEvents.capacity
        {
            shard[.live].forms.rawDataOfLongEvents = shard[.live].forms.rawDataOfLongEvents.filter {
                $0.value.bytes != nil
            }
            shard[.live].forms.rawDataOfLongEvents.reserveCapacity(
                2 * shard[.live].forms.rawDataOfLongEvents.count)
        }
        shard[.live].forms.rawDataOfLongEvents[ObjectIdentifier(long)] = StreamForms.RawData(
            bytes: made)
        return made
    }

    /// The data lines of an event, laid out as a `LongEvent`.
    private static func dataLines(
        of event: RawSpan, isRaw: Bool, frame: EventFrame?, on shard: inout Shard
    ) -> SharedBytes {
        let id = frame.map { (shard: $0.shard, seq: $0.change.seq) }
        let slot = isRaw ? 1 : 0
        if let id, let last = shard[.live].forms.last[slot], (last.shard, last.seq) == id {
            return last.data
        }
        let data: SharedBytes
        if isRaw, let raw = rawLines(of: event, on: &shard) {
            data = raw
        } else {
            data = SharedBytes(
                LongEvent.byteCount(textBytes: event.count), countedIn: shard.clientMemory
            ) {
                writer in
                LongEvent.write(into: &writer) { $0.write(event) }
            }
        }
        if let id { shard[.live].forms.last[slot] = (id.shard, id.seq, data) }
        return data
    }

    /// Nil: the event stays JSON, because it has too many lines, or is long and finds no memory.
    private static func rawLines(of event: RawSpan, on shard: inout Shard) -> SharedBytes? {
        shard.replyMemory.chargeRenderBudget(event.count)
        shard.replyMemory.dropUnusedTexts(for: event.count)
        guard
            event.count <= ReplyMemory.copiedBytesMax
                || shard.clientMemory.hasCapacity(for: event.count),
            let lines = EventStreamFormat.rawData(of: event)
        else { return nil }
        return SharedBytes(lines.count + 2, countedIn: shard.clientMemory) { writer in
            writer.write(lines.bytes)
            HTTPChunkWriter.writeChunkEnd(into: &writer)
        }
    }
}
