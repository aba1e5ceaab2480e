import Glibc
import Wire

/// Inspects a server's data and load: `--scan`, `--bigkeys`, `--stat`, `--latency`. Each sends
/// ordinary commands, a few at a time, so other clients are served meanwhile.
struct ServerInspector {
    enum Kind: Equatable, Sendable { case scan, bigKeys, stat, latency }

    private var session: Session
    private let settings: Settings

    private static let pageKeys = 500
    private static let pauseMs = 1000

    init(_ settings: Settings) {
        self.settings = settings
        session = Session(settings, format: .raw, isInteractive: false)
    }

    /// False when the server did not answer.
    mutating func run(_ kind: Kind) -> Bool {
        switch kind {
        case .scan: scanKeys { _, keys in FileIO.write(to: 1, keys.flatMap { $0 + [0x0A] }) }
        case .bigKeys: findBigKeys()
        case .stat: showLoad()
        case .latency: measureLatency()
        }
    }

    // MARK: Keys

    /// Scans all keys and passes them to `body` page by page.
    private mutating func scanKeys(_ body: (inout ServerInspector, [[UInt8]]) -> Void) -> Bool {
        var cursor = Array("0".utf8)
        repeat {
            var arguments = [
                Array("SCAN".utf8), cursor, Array("COUNT".utf8), Array("\(Self.pageKeys)".utf8),
            ]
            if let pattern = settings.pattern { arguments += [Array("MATCH".utf8), pattern] }
            guard case .array(let parts)? = session.sendPipeline([arguments])?.first,
                parts.count == 2,
                case .bulk(let next) = parts[0], case .array(let items) = parts[1]
            else { return false }
            body(&self, items.compactMap { if case .bulk(let key) = $0 { key } else { nil } })
            cursor = next
        } while cursor != [UInt8(ascii: "0")]
        return true
    }

    private struct Sizes {
        var keys = 0
        var sum: Int64 = 0
        var biggest: (key: [UInt8], size: Int64)?
    }

    /// The command that measures each type of value, and its unit.
    private static let measures: [(type: String, command: String, unit: String)] = [
        ("string", "STRLEN", "bytes"), ("list", "LLEN", "items"), ("hash", "HLEN", "fields"),
        ("set", "SCARD", "members"), ("zset", "ZCARD", "members"), ("stream", "XLEN", "entries"),
    ]

    private mutating func findBigKeys() -> Bool {
        var found: [String: Sizes] = [:]
        let isWhole = scanKeys { survey, keys in
            let typeCommands = keys.map { [Array("TYPE".utf8), $0] }
            guard !keys.isEmpty, let types = survey.session.sendPipeline(typeCommands) else {
                return
            }
            var known: [(key: [UInt8], type: String, command: String)] = []
            for (key, reply) in zip(keys, types) {
                guard case .simple(let name) = reply else { continue }
                let type = String(decoding: name, as: UTF8.self)
                // A key may have gone since it was listed.
                guard let measure = Self.measures.first(where: { $0.type == type }) else {
                    continue
                }
                known.append((key, type, measure.command))
            }
            let measured = known.map { [Array($0.command.utf8), $0.key] }
            guard !known.isEmpty, let sizes = survey.session.sendPipeline(measured) else { return }
            for (one, reply) in zip(known, sizes) {
                guard case .integer(let size) = reply else { continue }
                var sum = found[one.type] ?? Sizes()
                sum.keys += 1
                sum.sum += size
                if size > sum.biggest?.size ?? -1 { sum.biggest = (one.key, size) }
                found[one.type] = sum
            }
        }
        var text = ""
        for measure in Self.measures {
            guard let sizes = found[measure.type], let biggest = sizes.biggest else { continue }
            let name = String(decoding: CommandTokenizer.quoted(biggest.key), as: UTF8.self)
            text += "\(sizes.keys) \(measure.type)s with \(sizes.sum) \(measure.unit); "
            text += "the biggest is \(name) with \(biggest.size)\n"
        }
        FileIO.write(to: 1, Array((text.isEmpty ? "There are no keys\n" : text).utf8))
        return isWhole
    }

    // MARK: Load

    private mutating func showLoad() -> Bool {
        var before: Int?
        var turn = 0
        let pause = settings.pauseMs > 0 ? settings.pauseMs : Self.pauseMs
        while settings.times < 2 || turn < settings.times {
            guard case .bulk(let info)? = session.sendPipeline([[Array("INFO".utf8)]])?.first else {
                return false
            }
            let metrics = Self.parseInfo(String(decoding: info, as: UTF8.self))
            let requests = Int(metrics["total_commands_processed"] ?? "") ?? 0
            let more = before.map { (requests - $0) * 1000 / pause }
            before = requests
            if turn % 20 == 0 {
                FileIO.write(
                    to: 1, Self.formatRow("keys", "memory", "clients", "requests", "a second"))
            }
            FileIO.write(
                to: 1,
                Self.formatRow(
                    metrics["keys"] ?? "0", metrics["used_memory_human"] ?? "",
                    metrics["connected_clients"] ?? "", "\(requests)", more.map { "\($0)" } ?? ""))
            turn += 1
            if Watch.pause(ms: pause) { return true }
        }
        return true
    }

    /// Parses INFO into names and values. Adds `keys`, the total over all databases.
    static func parseInfo(_ info: String) -> [String: String] {
        var metrics: [String: String] = [:]
        var keys = 0
        for line in info.split(whereSeparator: \.isNewline) {
            guard let colon = line.firstIndex(of: ":") else { continue }
            let value = line[line.index(after: colon)...]
            metrics[String(line[..<colon])] = String(value)
            if line.hasPrefix("db"), value.hasPrefix("keys=") {
                keys += Int(value.dropFirst(5).prefix { $0.isNumber }) ?? 0
            }
        }
        metrics["keys"] = "\(keys)"
        return metrics
    }

    private static func formatRow(_ cells: String...) -> [UInt8] {
        let width = 12
        let padded = cells.map { $0 + String(repeating: " ", count: max(1, width - $0.count)) }
        return Array((padded.joined().trimmingEnd() + "\n").utf8)
    }

    // MARK: Latency

    /// Measures the round trip of PING: until Ctrl-C on a terminal, otherwise for a second.
    private mutating func measureLatency() -> Bool {
        var minimum = UInt64.max
        var maximum: UInt64 = 0
        var sum: UInt64 = 0
        var count: UInt64 = 0
        let start = Self.nowNs
        while true {
            let sent = Self.nowNs
            guard session.sendPipeline([[Array("PING".utf8)]]) != nil else { return false }
            let took = Self.nowNs - sent
            minimum = min(minimum, took)
            maximum = max(maximum, took)
            sum += took
            count += 1
            let isOver = !Terminal.isOutput && Self.nowNs - start > 1_000_000_000
            if isOver || Terminal.isOutput && count % 10 == 0 {
                let ms = { (ns: UInt64) in "\(Double(ns / 10_000) / 100) ms" }
                let text =
                    "min \(ms(minimum)), avg \(ms(sum / count)), max \(ms(maximum)), \(count) pings"
                FileIO.write(to: 1, Array((isOver ? text + "\n" : "\r\u{1B}[K" + text).utf8))
            }
            if isOver || Watch.pause(ms: 10) { return true }
        }
    }

    private static var nowNs: UInt64 {
        var now = timespec()
        unsafe clock_gettime(CLOCK_MONOTONIC, &now)
        return UInt64(now.tv_sec) * 1_000_000_000 + UInt64(now.tv_nsec)
    }
}

extension String {
    fileprivate func trimmingEnd() -> String {
        var text = self
        while text.last == " " { text.removeLast() }
        return text
    }
}
