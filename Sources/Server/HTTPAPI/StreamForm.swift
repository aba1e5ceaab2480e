import Safety
import Wire

/// `?raw=` and `?event=`: the form of Server-Sent Events that htmx, Turbo and Datastar read.
public struct StreamForm: Equatable, Sendable {
    /// The data of an event is the value alone.
    public var isRaw = false
    /// The name of all events; `*` names each by its table and key. Empty: they have no name.
    public private(set) var name: [UInt8] = []

    private static let nameBytesMax = 128
    /// Each line takes six more bytes as raw data.
    private static let rawBreaksMax = 250_000
    private static let controlNames = [
        "reset", "lagged", "bye", "expired", "expiring", "following", "closed",
    ]

    public init() {}

    public var isUsual: Bool { !isRaw && name.isEmpty }

    public mutating func setName(_ text: [UInt8]) throws(RequestRefusal) {
        guard (1...Self.nameBytesMax).contains(text.count), !text.contains(where: isControl),
            unsafe text.withUnsafeBytes({ unsafe UTF8Text.isValid($0) })
        else {
            throw .bad("event must be * or a name of 1 to 128 bytes, without control characters")
        }
        guard !Self.controlNames.contains(where: { text.elementsEqual($0.utf8) }) else {
            throw .bad("This event name is reserved for control messages: choose another")
        }
        name = text
    }

    /// The line `event: NAME` for the event with this JSON; empty if it has no name.
    public func nameLine(of event: UnsafeRawBufferPointer) -> [UInt8] {
        if isRaw, unsafe event.bytes.begins(with: "{\"event\":\"Closed\"") {
            return Array("event: closed\n".utf8)
        }
        if name.isEmpty { return [] }
        var line = Array("event: ".utf8)
        guard name == [UInt8(ascii: "*")] else { return line + name + [0x0A] }
        var topic: [UInt8] = []
        var members = unsafe JSONMembers(event)
        while case .member(let member) = members.next() {
            let text = unsafe decoded(UnsafeRawBufferPointer(rebasing: event[member.value])) ?? []
            if unsafe member.isNamed("table", in: event) { topic = text + [UInt8(ascii: "/")] }
            guard unsafe member.isNamed("key", in: event) else { continue }
            topic += text
            break
        }
        let digits = Array("0123456789ABCDEF".utf8)
        for byte in topic {
            line +=
                isControl(byte) ? [0x25, digits[Int(byte >> 4)], digits[Int(byte & 15)]] : [byte]
        }
        return line + [0x0A]
    }

    /// The data lines of a raw event, and the empty line after them. Every line break in a string
    /// begins a new `data:` line, so no value can forge a field or an event. Nil: there are too many.
    public static func rawData(of event: UnsafeRawBufferPointer) -> [UInt8]? {
        let json = unsafe value(of: event)
        if unsafe json.first == 0x22, unsafe hasTooManyBreaks(json) { return nil }
        let text = unsafe decoded(json) ?? Array(json)
        let prefix: StaticString = "data: "
        let prefixCount = prefix.utf8CodeUnitCount
        let breaks = text.count { $0 == 0x0A || $0 == 0x0D }
        return unsafe Array(
            unsafeUninitializedCapacity: text.count + (breaks + 1) * prefixCount + 2
        ) { place, count in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count)
            writer.write(prefix)
            var isAfterReturn = false
            for byte in text {
                if byte != 0x0A, byte != 0x0D {
                    writer.write(byte: byte)
                } else if byte == 0x0D || !isAfterReturn {
                    writer.write("\ndata: ")
                }
                isAfterReturn = byte == 0x0D
            }
            writer.write("\n\n")
            count = writer.count
        }
    }

    /// Counts the escapes of CR and LF in a JSON string, which is cheaper than decoding it.
    private static func hasTooManyBreaks(_ json: UnsafeRawBufferPointer) -> Bool {
        var (breaks, at) = (0, 0)
        while at < json.count - 1, breaks <= rawBreaksMax {
            at += 1
            guard unsafe json[at - 1] == 0x5C else { continue }
            let rest = unsafe UnsafeRawBufferPointer(rebasing: json[at...])
            let isCoded = unsafe rest.count > 4 && rest.bytes.begins(with: "u000")
            let letter = unsafe isCoded ? rest[4] | 0x20 : rest[0]
            if isCoded ? letter == 0x61 || letter == 0x64 : letter == 0x6E || letter == 0x72 {
                breaks += 1
            }
            at += 1
        }
        return breaks > rawBreaksMax
    }

    /// The JSON of an event's value; empty if the record is gone. An event that leaves out a long
    /// value stands for itself.
    private static func value(of event: UnsafeRawBufferPointer) -> UnsafeRawBufferPointer {
        let isEntry = unsafe event.bytes.begins(with: "{\"event\":\"Appended\"")
        let marker: StaticString = ",\"value\":"
        var members = unsafe JSONMembers(event)
        while case .member(let member) = members.next() {
            if unsafe member.isNamed("value", in: event) {
                return unsafe UnsafeRawBufferPointer(rebasing: event[member.value])
            }
            // The record is read by itself: within the event, its value may be nested too deeply.
            let rest = unsafe UnsafeRawBufferPointer(rebasing: event[member.value.upperBound...])
            guard !isEntry, unsafe rest.bytes.begins(with: marker) else { continue }
            let record = unsafe UnsafeRawBufferPointer(rebasing: rest[marker.utf8CodeUnitCount...])
            var fields = unsafe JSONMembers(record)
            guard case .member(let first) = fields.next(), unsafe first.isNamed("value", in: record)
            else { return unsafe event }
            return unsafe UnsafeRawBufferPointer(rebasing: record[first.value])
        }
        return unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    }
}

private func isControl(_ byte: UInt8) -> Bool { byte < 0x20 || byte == 0x7F }

/// The text of a JSON string; nil for any other value.
func decoded(_ json: UnsafeRawBufferPointer) -> [UInt8]? {
    guard unsafe json.first == 0x22 else { return nil }
    var text = unsafe [UInt8](repeating: 0, count: JSONString.decodedCountMax(json))
    guard
        let count = unsafe text.withUnsafeMutableBytes({ unsafe JSONString.decode(json, into: $0) })
    else { return nil }
    text.removeLast(text.count - count)
    return text
}
