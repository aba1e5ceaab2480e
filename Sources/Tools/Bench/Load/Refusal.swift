/// The status and the reason with which a server has refused a request.
struct Refusal: Sendable {
    private static let reasonCharactersMax = 300

    /// 0 if it is not known, and for RESP.
    let status: Int
    let reason: String

    init(status: Int, body: [UInt8]) {
        self.status = status
        let text = JSONValue.parse(body)?["error"]?.string ?? String(decoding: body, as: UTF8.self)
        // The reason goes to a terminal, so it ends before any control character.
        reason = String(
            text.prefix(Self.reasonCharactersMax).prefix {
                OptionValues.isPrintableLine(String($0))
            })
    }

    /// As in `refused with 429: Too many requests`.
    var text: String {
        let reason = reason.isEmpty && status == 308 ? "try https://" : reason
        return "refused" + (status > 0 ? " with \(status)" : "")
            + (reason.isEmpty ? "" : ": \(reason)")
    }

    func text(count: UInt64, of noun: String) -> String {
        "\(TextFormat.counted(Double(count), noun)) \(count == 1 ? "was" : "were") \(text)"
    }
}

/// Counts refusals, and keeps the first one.
struct Refusals: Sendable {
    private(set) var count: UInt64 = 0
    private(set) var first: Refusal?

    mutating func add(status: Int, body: [UInt8]) {
        count += 1
        if first == nil { first = Refusal(status: status, body: body) }
    }

    mutating func merge(_ other: Refusals) {
        count += other.count
        first = first ?? other.first
    }

    func text(of noun: String) -> String? { first?.text(count: count, of: noun) }
}
