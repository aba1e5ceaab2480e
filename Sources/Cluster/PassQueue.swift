/// The requests about one key that this node passes to a holder, from their arrival to their answers.
///
/// They travel on one flow at a time, so they keep their order. If the flow ends, a read is sent
/// again. A write is sent again only if the holder has said that it did not run.
public struct PassQueue<Request> {
    public enum Failure: Sendable {
        /// The request has changed nothing.
        case noHolder
        /// The write may have run.
        case unconfirmed
    }

    private struct Entry {
        let request: Request
        let isWrite: Bool
        let untilMs: UInt64
    }

    /// How long a request is tried again: longer than it takes to notice a dead holder.
    private static var patienceMs: UInt64 { 8000 }

    public var flaw: Flaw?
    /// How many flows have ended since the last answer.
    public private(set) var attempts = 0
    private var waiting: [Entry] = []
    /// By their numbers, which count the requests of the present flow.
    private var sent: [UInt32: Entry] = [:]
    private var sentCount: UInt32 = 0

    public init() {}

    public var isEmpty: Bool { waiting.isEmpty && sent.isEmpty }

    /// The pause before the next flow. The first one is short, because a map spreads in milliseconds.
    public var pauseMs: UInt64 { 1 << UInt64(min(attempts, 7)) }

    public mutating func add(_ request: Request, isWrite: Bool, at nowMs: UInt64) {
        waiting.append(Entry(request: request, isWrite: isWrite, untilMs: nowMs + Self.patienceMs))
    }

    /// The requests to send now, in their order.
    public mutating func send() -> [Request] {
        defer { waiting = [] }
        for entry in waiting {
            sent[sentCount] = entry
            sentCount &+= 1
        }
        return waiting.map(\.request)
    }

    public mutating func answered(_ number: UInt32) -> Request? {
        attempts = 0
        return sent.removeValue(forKey: number)?.request
    }

    /// The flow has ended. Returns the requests that are not sent again.
    public mutating func ended(isRefused: Bool, at nowMs: UInt64) -> [(Request, Failure)] {
        let count = sentCount
        let entries = sent.sorted { $0.key &- count < $1.key &- count }.map(\.value)
        var (again, failed) = ([Entry](), [(Request, Failure)]())
        for entry in entries {
            if entry.isWrite, !isRefused, flaw != .writePassedTwice {
                failed.append((entry.request, .unconfirmed))
            } else if nowMs >= entry.untilMs {
                failed.append((entry.request, .noHolder))
            } else {
                again.append(entry)
            }
        }
        (waiting, sent, sentCount) = (again + waiting, [:], 0)
        attempts += 1
        return failed
    }
}

extension Share {
    /// Where a request goes after `attempts` flows have ended: to this node if it is a holder, else
    /// to the living holders in turn. A stopping one is asked only if there is no other.
    public func holder(of group: Int, attempts: Int, avoiding isStopping: (Origin) -> Bool)
        -> Origin?
    {
        if served.has(group) { return me }
        if attempts == 0, let first = firstHolder(of: group), !isStopping(first) { return first }
        let all = map.holders(of: group).filter(living.contains)
        let staying = all.filter { !isStopping($0) }
        let holders = staying.isEmpty ? all : staying
        return holders.isEmpty ? nil : holders[attempts % holders.count]
    }
}
