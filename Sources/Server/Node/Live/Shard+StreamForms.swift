import Keyspace
import Buffers
import HTTPAPI
import Safety
import Storage
import Wire

/// The streams that asked for raw or named events.
struct StreamForms {
    var forms = SplitMap<StreamForm>()
    /// The data of the last event, as JSON and raw. All of its subscribers share it.
    var last: [(shard: Int, seq: UInt64, data: SharedBytes)?] = [nil, nil]
    /// The raw data of long events that streams still read, by the event that it keeps alive.
    var longs: [ObjectIdentifier: RawData] = [:]

    struct RawData { weak var bytes: SharedBytes? }
}

extension Shard {
    mutating func setForm(_ form: StreamForm?, of stream: SubscriberID) {
        live.forms.forms[stream] = form
        live.forms.last = [nil, nil]
        if form != nil {
            subscribers[stream].flags.insert(.hasForm)
        }
    }

    /// Sends an event's JSON in the stream's form. Many streams may get the event: then it lies in
    /// `frame` or in `long`.
    @inline(never)
    mutating func sendInForm(
        _ stream: SubscriberID, _ event: RawSpan, withID: Bool, skipped: UInt32 = 0,
        of frame: EventFrame? = nil, long: SharedBytes? = nil
    ) {
        guard let form = live.forms.forms[stream] else { return }
        let name = form.nameLine(of: event)
        let data: SharedBytes
        if let long {
            data = form.isRaw ? rawData(of: event, in: long) : long
        } else {
            data = self.data(of: event, isRaw: form.isRaw, frame)
        }
        // The name must stay with its data, so it follows `lagged` and the end of the last message.
        sendEvent(stream, capacity: name.count + EventStream.laggedBytesMax) { _, writer in
            if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
            writer.write(name.bytes)
        }
        sendData(stream, data, withID: withID)
    }

    /// One copy serves all streams of this shard that read the same long event.
    private mutating func rawData(of event: RawSpan, in long: SharedBytes) -> SharedBytes {
        if let known = live.forms.longs[ObjectIdentifier(long)]?.bytes { return known }
        let raw = rawLines(of: event)
        raw?.source = long
        let made = raw ?? long
        // Only a full dictionary is swept, and it then gets room for as many again.
        if live.forms.longs.count == live.forms.longs.capacity {
            live.forms.longs = live.forms.longs.filter { $0.value.bytes != nil }
            live.forms.longs.reserveCapacity(2 * live.forms.longs.count)
        }
        live.forms.longs[ObjectIdentifier(long)] = StreamForms.RawData(bytes: made)
        return made
    }

    /// The data lines of an event, laid out as a `LongEvent`.
    private mutating func data(
        of event: RawSpan, isRaw: Bool, _ frame: EventFrame?
    ) -> SharedBytes {
        let id = frame.map { (shard: $0.shard, seq: $0.change.seq) }
        let slot = isRaw ? 1 : 0
        if let id, let last = live.forms.last[slot], (last.shard, last.seq) == id {
            return last.data
        }
        let data: SharedBytes
        if isRaw, let raw = rawLines(of: event) {
            data = raw
        } else {
            data = SharedBytes(LongEvent.count(event.count), countedIn: clientMemory) { writer in
                LongEvent.write(into: &writer) { $0.write(event) }
            }
        }
        if let id { live.forms.last[slot] = (id.shard, id.seq, data) }
        return data
    }

    /// Nil: the event stays JSON, because it has too many lines, or is long and finds no memory.
    private mutating func rawLines(of event: RawSpan) -> SharedBytes? {
        replyMemory.countRendering(event.count)
        replyMemory.dropUnusedTexts(for: event.count)
        guard event.count <= ReplyMemory.copiedBytesMax || clientMemory.hasRoom(event.count),
            let lines = StreamForm.rawData(of: event)
        else { return nil }
        return SharedBytes(lines.count + 2, countedIn: clientMemory) { writer in
            writer.write(lines.bytes)
            HTTPChunkWriter.tail(into: &writer)
        }
    }
}
