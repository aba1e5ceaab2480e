import Glibc
import Safety
import Wire

/// Formats an event for `watch`: a coloured line with the new value for people, the raw event for
/// programs.
struct ChangeText {
    /// `.state=delayed`: passes only changes whose new value has this member with this content.
    struct Filter: Equatable {
        let path: [[UInt8]]
        let wanted: [UInt8]

        /// nil if the word is not a filter.
        init?(_ word: [UInt8]) {
            guard word.first == UInt8(ascii: "."), let sign = word.firstIndex(of: UInt8(ascii: "="))
            else { return nil }
            path = word[1..<sign].split(separator: UInt8(ascii: ".")).map { Array($0) }
            wanted = Array(word[(sign + 1)...])
            if path.isEmpty { return nil }
        }

        func takes(_ value: [UInt8]) -> Bool {
            var found = value
            for name in path {
                guard let member = JSONView.member(name, of: found) else { return false }
                found = member
            }
            return found == wanted || JSONView.string(found) == wanted
        }
    }

    var filters: [Filter] = []
    var isForPeople = false

    /// The line for an event; nil if a filter rejects the event. `time` is shown to people.
    func line(_ event: [UInt8], time: String) -> [UInt8]? {
        let record = JSONView.member(Array("value".utf8), of: event)
        let value = record.flatMap { JSONView.member(Array("value".utf8), of: $0) }
        for filter in filters {
            guard let value, filter.takes(value) else { return nil }
        }
        guard isForPeople else { return event + [0x0A] }
        let text = { (name: String) -> String in
            let found = JSONView.member(Array(name.utf8), of: event).flatMap(JSONView.string)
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

/// Reads members of received JSON.
enum JSONView {
    /// The raw text of a member's value.
    static func member(_ name: [UInt8], of json: [UInt8]) -> [UInt8]? {
        let bytes = json.bytes
        var members = JSONMembers(bytes)
        while case .member(let member) = members.next() {
            if JSONString.decodes(bytes.extracting(member.name), to: name.bytes) {
                return Array(json[member.value])
            }
        }
        return nil
    }

    /// The characters of a string; nil for any other value.
    static func string(_ json: [UInt8]) -> [UInt8]? { JSONString.decoded(json.bytes) }
}
