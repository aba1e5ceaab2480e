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
    var last: [(shard: UInt16, seq: UInt64, data: SharedBytes)?] = [nil, nil]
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
        _ stream: SubscriberID, _ event: UnsafeRawBufferPointer, withID: Bool, skipped: UInt32 = 0,
        of frame: UnsafeMutablePointer<Frame>? = nil, long: SharedBytes? = nil
    ) {
        guard let form = live.forms.forms[stream] else { return }
        let name = unsafe form.nameLine(of: event)
        let data: SharedBytes
        if let long {
            data = form.isRaw ? unsafe rawData(of: event, in: long) : long
        } else {
            data = unsafe self.data(of: event, isRaw: form.isRaw, frame)
        }
        // The name must stay with its data, so it follows `lagged` and the end of the last message.
        sendEvent(stream, capacity: name.count + EventStream.laggedBytesMax) { _, writer in
            if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
            unsafe name.withUnsafeBytes { unsafe writer.write($0) }
        }
        sendData(stream, data, withID: withID)
    }

    /// One copy serves all streams of this shard that read the same long event.
    private mutating func rawData(of event: UnsafeRawBufferPointer, in long: SharedBytes)
        -> SharedBytes
    {
        if let known = live.forms.longs[ObjectIdentifier(long)]?.bytes { return known }
        let raw = unsafe rawLines(of: event)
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
        of event: UnsafeRawBufferPointer, isRaw: Bool, _ frame: UnsafeMutablePointer<Frame>?
    ) -> SharedBytes {
        let id = unsafe frame.map { unsafe (shard: $0.pointee.from, seq: $0.pointee.seq) }
        let slot = isRaw ? 1 : 0
        if let id, let last = live.forms.last[slot], (last.shard, last.seq) == id {
            return last.data
        }
        let data: SharedBytes
        if isRaw, let raw = unsafe rawLines(of: event) {
            data = raw
        } else {
            data = SharedBytes(LongEvent.count(event.count), countedIn: clientMemory) { writer in
                LongEvent.write(into: &writer) { unsafe $0.write(event) }
            }
        }
        if let id { live.forms.last[slot] = (id.shard, id.seq, data) }
        return data
    }

    /// Nil: the event stays JSON, because it has too many lines, or is long and finds no memory.
    private mutating func rawLines(of event: UnsafeRawBufferPointer) -> SharedBytes? {
        replyMemory.countRendering(event.count)
        replyMemory.dropUnusedTexts(for: event.count)
        guard event.count <= ReplyMemory.copiedBytesMax || clientMemory.hasRoom(event.count),
            let lines = unsafe StreamForm.rawData(of: event)
        else { return nil }
        return SharedBytes(lines.count + 2, countedIn: clientMemory) { writer in
            unsafe lines.withUnsafeBytes { unsafe writer.write($0) }
            HTTPChunkWriter.tail(into: &writer)
        }
    }
}
