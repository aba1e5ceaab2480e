/// A node's request to become the write leader, or to renew its lease.
public struct LeaseRequest: Equatable, Sendable {
    public var ticket: UInt64
    /// The members that the sender leaves out: it does not wait for their grants.
    public var without: [Origin]
    /// When the request was sent, on the sender's monotonic clock. Its lease counts from then.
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
    /// Before it writes, the receiver must apply the members' chains up to these marks.
    public var marks: [Origin: Mark]
    /// The `sentMs` of the request.
    public var requestedMs: Int64
    /// The members that the request leaves out may have issued stamps up to this time. The
    /// receiver's stamps must be later.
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

/// The leases that this node has granted to other nodes. `WriteLease` checks them before it grants
/// a request that leaves a member out.
///
/// A node acts as the write leader only while it has leases from a majority. Any two majorities
/// share a member. Suppose that A is the leader, and B asks without A. The shared member stops
/// renewing A's lease, and grants B's request only after that lease has expired. So two nodes that
/// cannot reach each other are never the write leader at once.
struct Promises: Sendable {
    private struct Promise {
        var request: LeaseRequest
        var endMs: Int64
        var isRenewable = true
    }

    private var granted: [Origin: Promise] = [:]
    /// A restart forgets the granted leases. So any member may still have one until this time.
    private let unknownUntilMs: Int64
    private var bypasses: [Origin: UInt64] = [:]
    private var lastBypass: UInt64

    init(unknownUntilMs: Int64, firstBypass: UInt64) {
        self.unknownUntilMs = unknownUntilMs
        lastBypass = firstBypass
    }

    /// Records a grant. `now` is when the request arrived. This node honours the lease a third
    /// longer than the leader uses it, as a safety margin.
    mutating func grant(_ request: LeaseRequest, to origin: Origin, at now: Int64) {
        let endMs = max(now + request.leaseMs * 4 / 3, granted[origin]?.endMs ?? now)
        // Keep the highest stamp time, because a request can arrive after its own renewals.
        let stampMs = max(request.stampMs, granted[origin]?.request.stampMs ?? 0)
        granted[origin] = Promise(request: request, endMs: endMs)
        granted[origin]?.request.stampMs = stampMs
        recordBypass(of: request.without)
        // An earlier leader left this requester out, but this request does not leave that leader
        // out. The requester will wait for that leader's grant, so the two settle the handover
        // themselves. Stop renewing the earlier lease, and stop counting it as a bypass.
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

    /// Call when a member has shut down. It no longer writes, so nobody has to wait for its lease.
    mutating func forget(_ origin: Origin) { granted[origin] = nil }

    func haveExpired(_ origins: [Origin], at now: Int64) -> Bool {
        origins.allSatisfy { now >= granted[$0]?.endMs ?? unknownUntilMs }
    }

    /// The latest time that can be in a stamp which these members issued under their leases.
    func latestPossibleStampMs(of origins: [Origin]) -> Int64 {
        origins.compactMap { granted[$0] }.reduce(0) {
            max($0, $1.request.stampMs + $1.request.leaseMs)
        }
    }

    /// Records a *bypass* of these members: a write leader goes on without their grants, and so
    /// perhaps without their last writes.
    mutating func recordBypass(of origins: [Origin]) {
        for origin in origins {
            lastBypass &+= 1
            bypasses[origin] = lastBypass
        }
    }

    /// The number that this node puts into its grants and receipts for a member. It changes
    /// whenever this node helps a write leader to go on without that member, and is 0 if it never
    /// has. The member reacts to a new number with `WriteLease.Output.overtaken`.
    ///
    /// While such a leader's lease lasts, the leader may begin to write at any moment. So during
    /// that time every call changes the number.
    mutating func bypassNumberToReport(of origin: Origin, at now: Int64) -> UInt64 {
        let number = bypasses[origin] ?? 0
        if granted.values.contains(where: { now < $0.endMs && $0.request.without.contains(origin) })
        {
            recordBypass(of: [origin])
        }
        return number
    }
}
