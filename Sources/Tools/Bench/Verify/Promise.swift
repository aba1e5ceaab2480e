/// One performance promise: the value that decides PASS or FAIL, and our own stricter aim.
struct Promise: Sendable {
    enum Unit: String, Sendable { case bytes, ms, percent }

    let name: String
    /// `{subscribers}` stands for their number.
    var template: String
    /// The maximum that passes, in `unit`; of a percentage, the minimum. If it is nil, only the
    /// workload must be complete.
    var promised: Double?
    /// Shown beside the promise, and never judged.
    let aim: Double
    let unit: Unit
    var subscribers = 0

    var title: String { name == "get" ? "GET" : name }

    var summary: String {
        template.split(separator: " ")
            .map {
                $0 == "{subscribers}" ? TextFormat.value(Double(subscribers), .count) : String($0)
            }
            .joined(separator: " ")
    }

    /// The number of records in the canonical workload. The memory and disk promises refer to it.
    static let records = 100_000
    /// Bytes of a value of some fifty words.
    static let valueBytes = 348
    static let readsPerSecond = 500.0
    static let writesPerSecond = 300.0
    static let pushMs = 5.0
    static let stormSubscribers = 15_000
    /// The node's own memory for a subscriber with TLS and HTTP/2 on a socket of its own.
    /// Nine tenths of it are OpenSSL's and nghttp2's.
    static let browserBytesMax = 26_500.0

    static let memory = Promise(
        name: "memory", template: "resident memory with all records", promised: 350e6, aim: 60e6,
        unit: .bytes)
    static let get = Promise(
        name: "get", template: "GET p99 at 500 requests/s", promised: 20, aim: 1, unit: .ms)
    static let push = Promise(
        name: "push", template: "push p99, {subscribers} subscribers, 300 inserts/s",
        promised: pushMs,
        aim: 1, unit: .ms, subscribers: 5_000)

    static let table: [Promise] = [
        memory,
        Promise(
            name: "disk", template: "files after a snapshot and a stop", promised: 30e6,
            aim: 12e6, unit: .bytes),
        Promise(
            name: "restart", template: "from start to ready, median of three", promised: 1000,
            aim: 400, unit: .ms),
        get,
        Promise(
            name: "push-one", template: "push p99, 1 subscriber, 300 inserts/s", promised: 5,
            aim: 1,
            unit: .ms),
        push,
        Promise(
            name: "broadcast", template: "one write reaches all {subscribers} subscribers",
            promised: nil, aim: 200, unit: .ms, subscribers: 5_000),
        Promise(
            name: "busy", template: "a busy topic reaches {subscribers} subscribers", promised: 100,
            aim: 100, unit: .percent, subscribers: 1_000),
        Promise(
            name: "quiet", template: "push p99 beside a flood to {subscribers}", promised: pushMs,
            aim: 1, unit: .ms, subscribers: 1_000),
        Promise(
            name: "drops", template: "log entries that arrive despite outages", promised: 100,
            aim: 100, unit: .percent, subscribers: 1_000),
        Promise(
            name: "drops-key", template: "subscribers that end at the true state", promised: 100,
            aim: 100, unit: .percent, subscribers: 1_000),
        Promise(
            name: "storm", template: "{subscribers} subscribers live again after /ready",
            promised: 5000, aim: 2000, unit: .ms, subscribers: stormSubscribers),
        Promise(
            name: "browsers", template: "push p99, {subscribers} with TLS and HTTP/2", promised: 5,
            aim: 1, unit: .ms, subscribers: 5_000),
    ]
}
