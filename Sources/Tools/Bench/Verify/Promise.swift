/// One performance promise: the figure that decides PASS or FAIL, and our own stricter aim.
struct Promise: Sendable {
    enum Unit: String, Sendable { case bytes, ms, percent }

    let name: String
    /// `{listeners}` stands for their number.
    var words: String
    /// The most that passes, in `unit`; of a percentage, the least. If it is nil, only the
    /// workload must be complete.
    let promised: Double?
    /// Shown beside the promise, and never judged.
    let ours: Double
    let unit: Unit
    var listeners = 0

    var title: String { name == "get" ? "GET" : name }

    var says: String {
        words.split(separator: " ")
            .map { $0 == "{listeners}" ? Cells.value(Double(listeners), .count) : String($0) }
            .joined(separator: " ")
    }

    /// The number of records in the canonical workload. The memory and disk promises refer to it.
    static let records = 100_000
    /// Bytes of a value of some fifty words.
    static let valueBytes = 348
    static let readsPerSecond = 500.0
    static let writesPerSecond = 300.0
    static let pushMs = 5.0
    static let stormListeners = 15_000
    /// The node's own memory for a listener with TLS and HTTP/2 on a socket of its own.
    /// Nine tenths of it are OpenSSL's and nghttp2's.
    static let browserBytesMax = 26_500.0

    static let memory = Promise(
        name: "memory", words: "resident memory with all records", promised: 350e6, ours: 60e6,
        unit: .bytes)
    static let get = Promise(
        name: "get", words: "GET p99 at 500 requests/s", promised: 20, ours: 1, unit: .ms)
    static let push = Promise(
        name: "push", words: "push p99, {listeners} listeners, 300 inserts/s", promised: pushMs,
        ours: 1, unit: .ms, listeners: 5_000)

    static let table: [Promise] = [
        memory,
        Promise(
            name: "disk", words: "files after a snapshot and a stop", promised: 30e6,
            ours: 12e6, unit: .bytes),
        Promise(
            name: "restart", words: "from start to ready, median of three", promised: 1000,
            ours: 400, unit: .ms),
        get,
        Promise(
            name: "push-one", words: "push p99, 1 listener, 300 inserts/s", promised: 5, ours: 1,
            unit: .ms),
        push,
        Promise(
            name: "broadcast", words: "one write reaches all {listeners} listeners",
            promised: nil, ours: 200, unit: .ms, listeners: 5_000),
        Promise(
            name: "busy", words: "a busy topic reaches {listeners} listeners", promised: 100,
            ours: 100, unit: .percent, listeners: 1_000),
        Promise(
            name: "drops", words: "log entries that arrive despite outages", promised: 100,
            ours: 100, unit: .percent, listeners: 1_000),
        Promise(
            name: "drops-key", words: "listeners that end at the true state", promised: 100,
            ours: 100, unit: .percent, listeners: 1_000),
        Promise(
            name: "storm", words: "{listeners} listeners live again after /ready", promised: 5000,
            ours: 2000, unit: .ms, listeners: stormListeners),
        Promise(
            name: "browsers", words: "push p99, {listeners} with TLS and HTTP/2", promised: 5,
            ours: 1, unit: .ms, listeners: 5_000),
    ]
}
