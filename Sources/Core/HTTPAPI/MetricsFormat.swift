import Safety

/// The format of `/metrics` that a client asks for in its `Accept` field (RFC 9110 12.5.1).
///
/// The most specific media range that matches a format gives its weight, and the highest weight
/// wins. JSON wins a tie. A client that accepts none of the three gets JSON all the same, which is
/// more useful than a 406.
public enum MetricsFormat: Equatable, Sendable {
    case json
    case prometheus
    case openMetrics

    public var contentType: StaticString {
        switch self {
        case .json: "application/json"
        case .prometheus: "text/plain; version=0.0.4; charset=utf-8"
        case .openMetrics: "application/openmetrics-text; version=1.0.0; charset=utf-8"
        }
    }

    public init(accept: [UInt8]?) {
        var weights = Weights()
        for range in (accept ?? []).split(separator: UInt8(ascii: ",")) {
            weights.add(mediaRange: range)
        }
        self = .json
        var heaviest = weights.json.thousandths
        // A client that accepts both text formats equally gets the richer one.
        if weights.openMetrics.thousandths > heaviest {
            self = .openMetrics
            heaviest = weights.openMetrics.thousandths
        }
        if weights.prometheus.thousandths > heaviest { self = .prometheus }
    }

    private struct Weight {
        /// 0 for `*/*`, 1 for `text/*`, 2 for a full name.
        var specificity = -1
        var thousandths = 0

        mutating func update(thousandths: Int, specificity: Int) {
            // A type that is listed twice with different parameters gets the higher weight.
            if specificity > self.specificity {
                self.specificity = specificity
                self.thousandths = thousandths
            } else if specificity == self.specificity {
                self.thousandths = max(self.thousandths, thousandths)
            }
        }
    }

    private struct Weights {
        var json = Weight()
        var prometheus = Weight()
        var openMetrics = Weight()

        mutating func add(mediaRange range: ArraySlice<UInt8>) {
            let parts = range.split(separator: UInt8(ascii: ";"))
            guard let first = parts.first else { return }
            var weight = 1000
            for part in parts.dropFirst() {
                if let given = MetricsFormat.parseWeight(Array(MetricsFormat.trimmed(part))) {
                    weight = given
                }
            }
            let type = MetricsFormat.trimmed(first)
            let name = unsafe type.span.bytes
            if name.equals("*/*") {
                json.update(thousandths: weight, specificity: 0)
                prometheus.update(thousandths: weight, specificity: 0)
                openMetrics.update(thousandths: weight, specificity: 0)
            } else if name.equalsIgnoringCase("text/*") {
                prometheus.update(thousandths: weight, specificity: 1)
            } else if name.equalsIgnoringCase("application/*") {
                json.update(thousandths: weight, specificity: 1)
                openMetrics.update(thousandths: weight, specificity: 1)
            } else if name.equalsIgnoringCase("application/json") {
                json.update(thousandths: weight, specificity: 2)
            } else if name.equalsIgnoringCase("text/plain") {
                prometheus.update(thousandths: weight, specificity: 2)
            } else if name.equalsIgnoringCase("application/openmetrics-text") {
                openMetrics.update(thousandths: weight, specificity: 2)
            }
        }
    }

    private static func trimmed(_ text: ArraySlice<UInt8>) -> ArraySlice<UInt8> {
        var text = text
        while let first = text.first, first == 0x20 || first == 0x09 { text = text.dropFirst() }
        while let last = text.last, last == 0x20 || last == 0x09 { text = text.dropLast() }
        return text
    }

    /// `q=0.5` in thousandths; nil for any other parameter and for an invalid weight.
    private static func parseWeight(_ parameter: [UInt8]) -> Int? {
        guard (3...7).contains(parameter.count), parameter[0] | 0x20 == UInt8(ascii: "q"),
            parameter[1] == UInt8(ascii: "="), parameter[2] &- 0x30 < 2
        else { return nil }
        if parameter.count > 3, parameter[3] != UInt8(ascii: ".") { return nil }
        var value = Int(parameter[2] &- 0x30) * 1000
        var scale = 100
        for digit in parameter.dropFirst(4) {
            guard digit &- 0x30 < 10 else { return nil }
            value += Int(digit &- 0x30) * scale
            scale /= 10
        }
        return min(value, 1000)
    }
}
