import Glibc
import Safety
import Wire

/// Formats an event for `watch`: a coloured line with the new value for people, the raw event for
/// programs.
struct ChangeText {
    /// `.state=delayed`: passes only changes whose new value has this field with this content.
    struct Filter: Equatable {
        let path: [[UInt8]]
        let wanted: [UInt8]

        /// nil if the argument is not a filter.
        init?(_ argument: [UInt8]) {
            guard argument.first == UInt8(ascii: "."),
                let sign = argument.firstIndex(of: UInt8(ascii: "="))
            else { return nil }
            path = argument[1..<sign].split(separator: UInt8(ascii: ".")).map { Array($0) }
            wanted = Array(argument[(sign + 1)...])
            if path.isEmpty { return nil }
        }

        func matches(_ value: [UInt8]) -> Bool {
            var found = value
            for name in path {
                guard let field = JSONView.field(name, of: found) else { return false }
                found = field
            }
            return found == wanted || JSONView.decodedString(found) == wanted
        }
    }

    var filters: [Filter] = []
    var isForPeople = false

    /// The line for an event; nil if a filter rejects the event. `time` is shown to people.
    func formatLine(_ event: [UInt8], time: String) -> [UInt8]? {
        let record = JSONView.field(Array("value".utf8), of: event)
        let value = record.flatMap { JSONView.field(Array("value".utf8), of: $0) }
        for filter in filters {
            guard let value, filter.matches(value) else { return nil }
        }
        guard isForPeople else { return event + [0x0A] }
        let text = { (name: String) -> String in
            let found = JSONView.field(Array(name.utf8), of: event).flatMap(JSONView.decodedString)
            return String(decoding: found ?? [], as: UTF8.self).filter {
                !$0.isNewline && $0 != "\u{1B}"
            }
        }
        // The time is grey, the key bold, and a removal red.
        var line = "\u{1B}[90m\(time)\u{1B}[0m \u{1B}[1m\(text("table"))/\(text("key"))\u{1B}[0m "
        if let value {
            line += String(decoding: value, as: UTF8.self)
        } else {
            line += "\u{1B}[31m\(text("event").lowercased())\u{1B}[0m"
        }
        return Array((line + "\n").utf8)
    }

    static var now: String {
        var seconds = Glibc.time(nil)
        var parts = unsafe tm()
        unsafe localtime_r(&seconds, &parts)
        let two = { (number: Int32) in number < 10 ? "0\(number)" : "\(number)" }
        return unsafe "\(two(parts.tm_hour)):\(two(parts.tm_min)):\(two(parts.tm_sec))"
    }
}

/// Reads fields of received JSON.
enum JSONView {
    /// The raw text of a field's value.
    static func field(_ name: [UInt8], of json: [UInt8]) -> [UInt8]? {
        let bytes = json.bytes
        var fields = JSONMembers(bytes)
        while case .member(let field) = fields.next() {
            if JSONString.decodes(bytes.extracting(field.name), to: name.bytes) {
                return Array(json[field.value])
            }
        }
        return nil
    }

    /// The characters of a string; nil for any other value.
    static func decodedString(_ json: [UInt8]) -> [UInt8]? { JSONString.decoded(json.bytes) }
}
