/// The requests about one key that this node forwards to a replica, from their arrival to their
/// replies.
///
/// They travel on one flow at a time, so they keep their order. If the flow ends, `Retry` decides
/// which of them are sent again.
public struct ForwardQueue<Request> {
    private struct Entry {
        let request: Request
        let isWrite: Bool
        var retry: Retry
    }

    public var flaw: Flaw?
    /// How many flows have ended since the last reply.
    public private(set) var attempts = 0
    private var waiting: [Entry] = []
    /// The requests that await a reply, by number. The numbers count from 0 on each flow.
    private var sent: [UInt32: Entry] = [:]
    private var sentCount: UInt32 = 0

    public init() {}

    public var isEmpty: Bool { waiting.isEmpty && sent.isEmpty }

    /// The pause before the next flow.
    public var pauseMs: UInt64 { Retry.pauseMs(after: attempts) }

    public mutating func add(_ request: Request, isWrite: Bool, at nowMs: UInt64) {
        waiting.append(Entry(request: request, isWrite: isWrite, retry: Retry(at: nowMs)))
    }

    /// The requests to send now, in their order.
    public mutating func takeRequestsToSend() -> [Request] {
        defer { waiting = [] }
        for entry in waiting {
            sent[sentCount] = entry
            sentCount &+= 1
        }
        return waiting.map(\.request)
    }

    public mutating func completeRequest(number: UInt32) -> Request? {
        attempts = 0
        return sent.removeValue(forKey: number)?.request
    }

    /// Call when the flow has ended. The unanswered requests that may be repeated are queued again,
    /// in their order. Returns the others, each with the reason.
    public mutating func flowDidEnd(isRefused: Bool, at nowMs: UInt64) -> [(Request, Retry.Verdict)]
    {
        let count = sentCount
        let entries = sent.sorted { $0.key &- count < $1.key &- count }.map(\.value)
        var again = [Entry]()
        var failed = [(Request, Retry.Verdict)]()
        for var entry in entries {
            let verdict = entry.retry.recordFailure(
                isWrite: entry.isWrite, mayHaveRun: !isRefused, at: nowMs, flaw: flaw)
            if verdict == .again {
                again.append(entry)
            } else {
                failed.append((entry.request, verdict))
            }
        }
        waiting = again + waiting
        sent = [:]
        sentCount = 0
        attempts += 1
        return failed
    }
}

extension MapView {
    /// Where a request goes after `attempts` flows have ended. That is this node if it is a
    /// replica, and otherwise each living replica in turn. A replica that `isAvoided` is chosen
    /// only if there is no other.
    public func chooseReplica(of group: Int, attempts: Int, avoiding isAvoided: (Origin) -> Bool)
        -> Origin?
    {
        if served.has(group), !isAvoided(me) { return me }
        if attempts == 0, let first = firstReplica(of: group), !isAvoided(first) { return first }
        let all = servers[group]
        let staying = all.filter { !isAvoided($0) }
        let replicas = staying.isEmpty ? all : staying
        return replicas.isEmpty ? nil : replicas[attempts % replicas.count]
    }
}
