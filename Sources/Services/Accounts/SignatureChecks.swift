public import Identity
public import Machine
import Safety

/// Checks public-key signatures (RS256, ES256, EdDSA) on a worker. A check takes 20 to 200
/// microseconds, and anybody can send tokens. On the shard, a few thousand checks a second would
/// starve other clients.
///
/// A request with an uncached token waits in its connection's input. The worker's result is kept
/// until the request is retried. Then `TokenCache` caches the token's identity.
public struct SignatureChecks: ~Copyable {
    /// The most checks that this shard has in flight. Requests with further tokens wait.
    static let inFlightMax = 64

    private let pool: WorkerPool
    private let inbox: CompletionInbox
    private var inFlight = 0
    /// Connections that wait because `inFlightMax` checks are in flight.
    private var waiting: [UInt32] = []

    public init(pool: WorkerPool, waker: Waker) {
        self.pool = pool
        inbox = CompletionInbox(argument: UInt(waker.descriptor)) {
            Waker(descriptor: Int32($0)).wake()
        }
    }

    /// Gives a token to the worker, for the request of a connection.
    public mutating func submit(
        _ token: RawSpan, by keys: PublicKeys, keysSeen: Int, for connection: UInt32
    ) {
        guard inFlight < Self.inFlightMax else { return waiting.append(connection) }
        let check = SignatureCheck(token: Array(token), keysSeen: keysSeen, connection: connection)
        let pointer = unsafe SignatureJob.make(inbox: inbox, check, by: keys)
        guard unsafe pool.submit(SignatureJob.asJob(pointer)) else {
            unsafe SignatureJob.free(pointer)
            return waiting.append(connection)
        }
        inFlight += 1
    }

    public var hasFinished: Bool { !inbox.isEmpty }

    public mutating func takeFinished() -> [SignatureCheck] {
        var finished: [SignatureCheck] = []
        var next = unsafe inbox.drain()
        while let job = unsafe next {
            unsafe next = job.pointee.next
            finished.append(unsafe SignatureJob.pointer(from: job).pointee.check)
            unsafe SignatureJob.free(SignatureJob.pointer(from: job))
        }
        invariant(finished.count <= inFlight, "more signature checks ended than were in flight")
        inFlight -= finished.count
        return finished
    }

    /// The connections whose check has not begun. They must ask again.
    public mutating func takeWaitingConnections() -> [UInt32] {
        defer { waiting = [] }
        return waiting
    }
}

/// A token, and the connection that waits for the result.
public struct SignatureCheck {
    public let token: [UInt8]
    public let keysSeen: Int
    public let connection: UInt32
    public var isSigned = false
}

/// One token on its way to the worker and back.
struct SignatureJob: WorkerJob {
    var job: Job
    var check: SignatureCheck
    let keys: PublicKeys

    static func make(inbox: CompletionInbox, _ check: SignatureCheck, by keys: PublicKeys)
        -> Pointer
    {
        let job = unsafe Job(inbox: inbox) {
            unsafe $0.assumingMemoryBound(to: SignatureJob.self).pointee.run()
        }
        let pointer = Pointer.allocate(capacity: 1)
        unsafe pointer.initialize(to: SignatureJob(job: job, check: check, keys: keys))
        return unsafe pointer
    }

    private mutating func run() {
        let token = check.token
        check.isSigned = ApplicationVerifier.isSigned(token.bytes, by: keys)
    }
}

/// The worker's results, kept until the waiting requests are served.
struct SignatureVerdicts {
    /// The most results kept: twice as many as there can be checks in flight.
    private static let countMax = 2 * SignatureChecks.inFlightMax

    private var verdicts: [(token: [UInt8], isSigned: Bool)] = []
    private var next = 0

    /// Whether the token's signature is valid. nil: it was not checked, or the result was dropped.
    func cachedVerdict(for token: RawSpan) -> Bool? {
        for (known, isSigned) in verdicts {
            if token.equals(known.bytes) { return isSigned }
        }
        return nil
    }

    mutating func add(_ token: [UInt8], isSigned: Bool) {
        guard verdicts.count == Self.countMax else { return verdicts.append((token, isSigned)) }
        verdicts[next] = (token, isSigned)
        next = (next + 1) % Self.countMax
    }

    /// Drops all results, because the public keys have changed.
    mutating func removeAll() {
        verdicts = []
        next = 0
    }
}
