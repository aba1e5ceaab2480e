import HTTPAPI
import Testing

@Suite("The form of metrics") struct MetricsFormTests {
    @Test(
        arguments: [
            (nil, .json), ("", .json), ("*/*", .json), ("application/json", .json),
            ("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", .json),
            ("application/json, text/plain, */*", .json), ("image/png", .json),
            ("text/plain", .prometheus), ("TEXT/Plain ; version=0.0.4", .prometheus),
            ("text/*", .prometheus), ("text/plain;q=0.5, application/json;q=0.4", .prometheus),
            ("text/plain;q=0.4, application/json;q=0.5", .json),
            ("*/*, text/plain;q=0", .json), ("text/plain;q=0", .json),
            ("text/plain, application/json;q=0, */*;q=0.1", .prometheus),
            ("application/openmetrics-text", .openMetrics),
            ("application/openmetrics-text;version=1.0.0,text/plain", .openMetrics),
            (
                "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,"
                    + "application/openmetrics-text;version=0.0.1;q=0.5,"
                    + "text/plain;version=1.0.0;q=0.4,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
                .openMetrics
            ),
            ("application/openmetrics-text;q=0.2,text/plain;version=0.0.4;q=0.3", .prometheus),
            (",,;;=,q=1,text/plain;q=x", .prometheus), (";q=1", .json),
        ] as [(String?, MetricsFormat)])
    func `is the one the client weighs most, else JSON`(_ accept: String?, _ form: MetricsFormat) {
        #expect(MetricsFormat(accept: accept.map { Array($0.utf8) }) == form)
    }
}
