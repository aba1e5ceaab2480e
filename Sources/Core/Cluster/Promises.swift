/// A node's request to be the write leader, or to stay it.
public struct LeaseRequest: Equatable, Sendable {
    public var ticket: UInt64
    /// The members whose grants the sender does not wait for.
    public var without: [Origin]
    /// The sender counts its lease from this time on its own clock.
    public var sentMs: Int64 = 0
    public var leaseMs: Int64 = 0
    /// The time in the sender's stamps at `sentMs`.
    public var stampMs: Int64 = 0

    public init(ticket: UInt64 = 0, without: [Origin] = []) {
        self.ticket = ticket
        self.without = without
    }
}

/// A member's consent that the receiver becomes the write leader.
public struct LeaseGrant: Equatable, Sendable {
    public var ticket: UInt64
    /// The receiver must first have the members' chains up to these marks.
    public var marks: [Origin: Mark]
    /// The `sentMs` of the request.
    public var requestedMs: Int64
    /// The members that the request leaves out may have given stamps up to this time.
    public var afterMs: Int64
    /// See `Promises.bypassNumberToReport`.
    public var bypass: UInt64

    public init(
        ticket: UInt64, marks: [Origin: Mark], requestedMs: Int64 = 0, afterMs: Int64 = 0,
        bypass: UInt64 = 0
    ) {
        self.ticket = ticket
        self.marks = marks
        self.requestedMs = requestedMs
        self.afterMs = afterMs
        self.bypass = bypass
    }
}

/// The leases that this node has granted.
///
/// A node acts as the write leader only while a majority's leases last. Two majorities share a
/// member, and that member lets one lease expire before it grants a request that leaves its leader
/// out. So two nodes that cannot reach each other are never the write leader at once.
struct Promises: Sendable {
    private struct Promise {
        var request: LeaseRequest
        var endMs: Int64
        var isRenewable = true
    }

    private var granted: [Origin: Promise] = [:]
    /// A lease from before this node's start may last until then.
    private let unknownUntilMs: Int64
    private var bypasses: [Origin: UInt64] = [:]
    private var lastBypass: UInt64

    init(unknownUntilMs: Int64, firstBypass: UInt64) {
        self.unknownUntilMs = unknownUntilMs
        lastBypass = firstBypass
    }

    /// `now` is when the request arrived. The promise lasts a third longer than its leader counts.
    mutating func grant(_ request: LeaseRequest, to origin: Origin, at now: Int64) {
        let endMs = max(now + request.leaseMs * 4 / 3, granted[origin]?.endMs ?? now)
        // A request can arrive after its own renewals.
        let stampMs = max(request.stampMs, granted[origin]?.request.stampMs ?? 0)
        granted[origin] = Promise(request: request, endMs: endMs)
        granted[origin]?.request.stampMs = stampMs
        recordBypass(of: request.without)
        // The two will agree with each other, because this request waits for the other's grant.
        for (other, promise) in granted
        where promise.request.without.contains(origin) && !request.without.contains(other) {
            granted[other]?.request.without.removeAll { $0 == origin }
            granted[other]?.isRenewable = false
        }
    }

    mutating func renew(_ request: LeaseRequest, of origin: Origin, at now: Int64) -> Bool {
        guard let promise = granted[origin], promise.isRenewable,
            promise.request.ticket == request.ticket
        else { return false }
        granted[origin]?.request.stampMs = max(promise.request.stampMs, request.stampMs)
        granted[origin]?.endMs = max(promise.endMs, now + request.leaseMs * 4 / 3)
        return true
    }

    mutating func stopRenewing(_ origins: [Origin]) {
        for origin in origins { granted[origin]?.isRenewable = false }
    }

    /// The member has stopped serving, so nobody has to wait for its lease.
    mutating func forget(_ origin: Origin) { granted[origin] = nil }

    func haveExpired(_ origins: [Origin], at now: Int64) -> Bool {
        origins.allSatisfy { now >= granted[$0]?.endMs ?? unknownUntilMs }
    }

    /// The latest time in a stamp that these members can have given under their leases.
    func latestPossibleStampMs(of origins: [Origin]) -> Int64 {
        origins.compactMap { granted[$0] }.reduce(0) {
            max($0, $1.request.stampMs + $1.request.leaseMs)
        }
    }

    /// Records that a write leader goes on without these members.
    mutating func recordBypass(of origins: [Origin]) {
        for origin in origins {
            lastBypass &+= 1
            bypasses[origin] = lastBypass
        }
    }

    /// A number that changes whenever this node helps a write leader to go on without the member; 0
    /// if it never has. While such a lease lasts, its leader may begin at any time, so each report
    /// differs.
    mutating func bypassNumberToReport(of origin: Origin, at now: Int64) -> UInt64 {
        let number = bypasses[origin] ?? 0
        if granted.values.contains(where: { now < $0.endMs && $0.request.without.contains(origin) })
        {
            recordBypass(of: [origin])
        }
        return number
    }
}
