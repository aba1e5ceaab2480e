/// Parses Server-Sent Events, however the bytes are split.
struct EventReader {
    struct Event: Equatable {
        /// The name of a control event; empty for a data event.
        var name = ""
        var data = ""
        var id: String?
    }

    /// The id to resume from after a disconnect.
    private(set) var lastID: String?
    /// The reconnect delay that the server asked for.
    private(set) var retryMs: Int?

    private var line: [UInt8] = []
    private var afterReturn = false
    private var event = Event()
    private var hasData = false

    /// Our server never sends an event this long. Bytes past the limit are dropped.
    private static let lineBytesMax = 64 << 20

    mutating func feed(_ bytes: [UInt8]) -> [Event] {
        var events: [Event] = []
        for byte in bytes {
            if byte == 0x0A, afterReturn {
                afterReturn = false
                continue
            }
            afterReturn = byte == 0x0D
            if byte == 0x0A || byte == 0x0D {
                if let event = endLine() { events.append(event) }
            } else if line.count < Self.lineBytesMax {
                line.append(byte)
            }
        }
        return events
    }

    /// Discards the incomplete line and event before a new connection begins.
    mutating func restart() {
        line = []
        event = Event()
        hasData = false
        afterReturn = false
    }

    private mutating func endLine() -> Event? {
        let text = String(decoding: line, as: UTF8.self)
        line = []
        guard !text.isEmpty else {
            defer {
                event = Event()
                hasData = false
            }
            return hasData ? event : nil
        }
        let colon = text.firstIndex(of: ":") ?? text.endIndex
        var value = colon == text.endIndex ? "" : text[text.index(after: colon)...]
        if value.hasPrefix(" ") { value.removeFirst() }
        switch text[..<colon] {
        case "data":
            event.data += (hasData ? "\n" : "") + value
            hasData = true
        case "event": event.name = String(value)
        case "id":
            event.id = String(value)
            lastID = event.id
        case "retry": retryMs = Int(value) ?? retryMs
        default: break
        }
        return nil
    }
}
