/// The load that one thread must send.
struct LoadPlan: Sendable {
    enum WireProtocol: Sendable { case http, resp }

    var wireProtocol = WireProtocol.http
    var thread = 0
    var threads = 1
    /// The number of connections of this thread.
    var connections = 64
    var pipeline = 1
    /// An open loop uses all free connections, and not just the one that it used last. A server
    /// closes unused ones, and over a network each reconnect holds up the thread for a round trip.
    var usesAllConnections = false
    /// The share of requests that read.
    var readShare = 1.0

    /// Requests per second of all threads together; nil means a closed loop.
    var rate: Double? = nil
    /// The number of subscriber threads that a closed loop of events waits for; nil: none.
    var pacingThreads: Int? = nil
    var arrivals = Arrivals.Kind.poisson

    var keys = 1
    var distribution = KeyPicker.Distribution.uniform
    var zipfExponent = 0.99
    var seed: UInt64 = 1

    var warmupNs: UInt64 = 0
    var durationNs: UInt64 = 0
    /// This thread's request limit, if the run ends by request count and not by time.
    var requestsMax: UInt64? = nil
    var timeoutNs: UInt64 = 5_000_000_000
    var drainNs: UInt64 = 2_000_000_000
}
