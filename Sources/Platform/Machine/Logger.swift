import Glibc
import Synchronization

/// The value of a field in a log line: text or a whole number.
public protocol LogValue: Sendable, CustomStringConvertible {}

extension String: LogValue {}
extension Int: LogValue {}
extension UInt64: LogValue {}

/// The node's log on stderr. Each event is one line. Nothing is logged per request.
///
/// Pass numbers as numbers, not as text: then they are numbers in JSON, too.
///
/// A line of text is `2026-01-02T03:04:05.678Z info listening address=127.0.0.1:6660`. In JSON the
/// same event is an object. A line is one write, so lines of several threads don't mix.
public struct Logger: Sendable {
    public enum Level: Int, Sendable, CaseIterable {
        case debug, info, warn, error

        public var name: String { ["debug", "info", "warn", "error"][rawValue] }
    }

    public enum Format: Sendable { case text, json }

    /// Replaces the level of every logger in the process, once it is a `Level`'s raw value.
    private static let changedLevel = Atomic(-1)

    private let initialLevel: Level
    private let format: Format

    public init(level: Level, format: Format) {
        initialLevel = level
        self.format = format
    }

    public var level: Level {
        Level(rawValue: Self.changedLevel.load(ordering: .relaxed)) ?? initialLevel
    }

    public static func changeLevel(to level: Level) {
        changedLevel.store(level.rawValue, ordering: .relaxed)
    }

    public typealias Field = (name: String, value: any LogValue)

    public func debug(_ event: String, _ fields: Field...) {
        write(.debug, event: event, fields: fields)
    }
    public func info(_ event: String, _ fields: Field...) {
        write(.info, event: event, fields: fields)
    }
    public func warn(_ event: String, _ fields: Field...) {
        write(.warn, event: event, fields: fields)
    }
    public func error(_ event: String, _ fields: Field...) {
        write(.error, event: event, fields: fields)
    }

    private func write(_ level: Level, event: String, fields: [Field]) {
        guard level.rawValue >= self.level.rawValue else { return }
        let line = Self.formatLine(
            format: format, level: level, event: event, fields: fields,
            time: Self.formatTime(epochMs: Clock.wallMs()))
        var bytes = Array(line.utf8)
        bytes.append(0x0a)
        _ = unsafe bytes.withUnsafeBytes { unsafe Glibc.write(2, $0.baseAddress, $0.count) }
    }

    static func formatLine(
        format: Format, level: Level, event: String, fields: [Field], time: String
    ) -> String {
        switch format {
        case .text:
            var line = "\(time) \(level.name) \(event)"
            for field in fields { line += " \(field.name)=\(quotedIfNeeded("\(field.value)"))" }
            return line
        case .json:
            var line = "{\"time\":\(quoted(time)),\"level\":\(quoted(level.name)),"
            line += "\"event\":\(quoted(event))"
            for field in fields {
                let text = "\(field.value)"
                line += ",\(quoted(field.name)):"
                line += field.value is String ? quoted(text) : text
            }
            return line + "}"
        }
    }

    /// RFC 3339, in UTC with milliseconds.
    public static func formatTime(epochMs: UInt64) -> String {
        var seconds = Int(epochMs / 1000)
        var parts = unsafe tm()
        unsafe gmtime_r(&seconds, &parts)
        var text = [UInt8](repeating: 0, count: 32)
        let count = unsafe strftime(&text, 32, "%Y-%m-%dT%H:%M:%S.", &parts)
        return String(decoding: text[..<count], as: UTF8.self)
            + String(1000 + epochMs % 1000).dropFirst() + "Z"
    }

    /// Quotes a value if part of it could be taken for the next field.
    private static func quotedIfNeeded(_ value: String) -> String {
        let isPlain = value.utf8.allSatisfy { $0 > 0x20 && $0 != 0x22 && $0 != 0x7f }
        return isPlain && !value.isEmpty ? value : quoted(value)
    }

    public static func quoted(_ value: String) -> String {
        var text = "\""
        for scalar in value.unicodeScalars {
            switch scalar {
            case "\"": text += "\\\""
            case "\\": text += "\\\\"
            case "\n": text += "\\n"
            case _ where scalar.value < 0x20 || scalar.value == 0x7f:
                let hex = String(scalar.value, radix: 16)
                text += "\\u" + String(repeating: "0", count: 4 - hex.utf8.count) + hex
            default: text.unicodeScalars.append(scalar)
            }
        }
        return text + "\""
    }
}
