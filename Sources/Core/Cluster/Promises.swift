/// A node's request to be the write leader, or to stay it.
public struct Ask: Equatable, Sendable {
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
public struct Grant: Equatable, Sendable {
    public var ticket: UInt64
    /// The receiver must first have the members' chains up to these marks.
    public var marks: [Origin: Mark]
    /// The `sentMs` of the request.
    public var askedMs: Int64
    /// The members that the request leaves out may have given stamps up to this time.
    public var afterMs: Int64
    /// See `Promises.reportBypass`.
    public var bypass: UInt64

    public init(
        ticket: UInt64, marks: [Origin: Mark], askedMs: Int64 = 0, afterMs: Int64 = 0,
        bypass: UInt64 = 0
    ) {
        self.ticket = ticket
        self.marks = marks
        self.askedMs = askedMs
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
        var ask: Ask
        var endMs: Int64
        var isRenewable = true
    }

    private var given: [Origin: Promise] = [:]
    /// A lease from before this node's start may last until then.
    private let unknownUntilMs: Int64
    private var bypasses: [Origin: UInt64] = [:]
    private var lastBypass: UInt64

    init(unknownUntilMs: Int64, firstBypass: UInt64) {
        self.unknownUntilMs = unknownUntilMs
        lastBypass = firstBypass
    }

    /// `now` is when the request arrived. The promise lasts a third longer than its leader counts.
    mutating func give(_ ask: Ask, to origin: Origin, at now: Int64) {
        let endMs = max(now + ask.leaseMs * 4 / 3, given[origin]?.endMs ?? now)
        // A request can arrive after its own renewals.
        let stampMs = max(ask.stampMs, given[origin]?.ask.stampMs ?? 0)
        given[origin] = Promise(ask: ask, endMs: endMs)
        given[origin]?.ask.stampMs = stampMs
        bypass(ask.without)
        // The two will agree with each other, because this request waits for the other's grant.
        for (other, promise) in given
        where promise.ask.without.contains(origin) && !ask.without.contains(other) {
            given[other]?.ask.without.removeAll { $0 == origin }
            given[other]?.isRenewable = false
        }
    }

    mutating func renew(_ ask: Ask, of origin: Origin, at now: Int64) -> Bool {
        guard let promise = given[origin], promise.isRenewable, promise.ask.ticket == ask.ticket
        else { return false }
        given[origin]?.ask.stampMs = max(promise.ask.stampMs, ask.stampMs)
        given[origin]?.endMs = max(promise.endMs, now + ask.leaseMs * 4 / 3)
        return true
    }

    mutating func stopRenewing(_ origins: [Origin]) {
        for origin in origins { given[origin]?.isRenewable = false }
    }

    /// The member has stopped serving, so nobody has to wait for its lease.
    mutating func forget(_ origin: Origin) { given[origin] = nil }

    func haveExpired(_ origins: [Origin], at now: Int64) -> Bool {
        origins.allSatisfy { now >= given[$0]?.endMs ?? unknownUntilMs }
    }

    /// The latest time in a stamp that these members can have given under their leases.
    func lastStampMs(of origins: [Origin]) -> Int64 {
        origins.compactMap { given[$0] }.reduce(0) { max($0, $1.ask.stampMs + $1.ask.leaseMs) }
    }

    /// Notes that a write leader goes on without these members.
    mutating func bypass(_ origins: [Origin]) {
        for origin in origins {
            lastBypass &+= 1
            bypasses[origin] = lastBypass
        }
    }

    /// A number that changes whenever this node helps a write leader to go on without the member; 0
    /// if it never has. While such a lease lasts, its leader may begin at any time, so each report
    /// differs.
    mutating func reportBypass(of origin: Origin, at now: Int64) -> UInt64 {
        let number = bypasses[origin] ?? 0
        if given.values.contains(where: { now < $0.endMs && $0.ask.without.contains(origin) }) {
            bypass([origin])
        }
        return number
    }
}
