public import Identity
public import Machine
import Safety

/// Checks public-key signatures (RS256, ES256, EdDSA) on a worker. A check takes 20 to 200
/// microseconds, and anybody can send tokens. On the shard, a few thousand checks a second would
/// starve other clients.
///
/// A request with an uncached token waits in its connection's input. The worker's result is kept
/// until the request is retried. Then `TokenCache` caches the token's identity.
@safe public struct SignatureChecks: ~Copyable {
    /// The most checks that this shard has in flight. Requests with further tokens wait.
    static let inFlightMax = 64

    private let pool: WorkerPool
    @usableFromInline let inbox: CompletionInbox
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
    public mutating func check(
        _ token: RawSpan, by keys: PublicKeys, keysSeen: Int, for line: UInt32
    ) {
        guard inFlight < Self.inFlightMax else { return waiting.append(line) }
        let place = unsafe SignatureJob.make(inbox: inbox, token, keys, keysSeen, line)
        guard unsafe pool.submit(SignatureJob.asJob(place)) else {
            unsafe SignatureJob.free(place)
            return waiting.append(line)
        }
        inFlight += 1
    }

    /// The finished checks, each with its token and the connection that waits for it.
    @inlinable @inline(__always)
    public mutating func drain() -> UnsafeMutablePointer<Job>? { unsafe inbox.drain() }

    public mutating func end(_ count: Int) -> [UInt32] {
        invariant(count <= inFlight, "more signature checks ended than were in flight")
        inFlight -= count
        defer { waiting = [] }
        return waiting
    }
}

/// One token on its way to the worker and back.
@safe public struct SignatureJob: WorkerJob {
    public var job: Job
    public let token: [UInt8]
    public let keys: PublicKeys
    public let keysSeen: Int
    public let line: UInt32
    public var isSigned = false

    static func make(
        inbox: CompletionInbox, _ token: RawSpan, _ keys: PublicKeys, _ keysSeen: Int,
        _ line: UInt32
    ) -> Place {
        let place = Place.allocate(capacity: 1)
        unsafe place.initialize(
            to: SignatureJob(
                job: Job(inbox: inbox) { memory in
                    let place = unsafe memory.assumingMemoryBound(to: SignatureJob.self)
                    unsafe place.pointee.isSigned = ApplicationVerifier.isSigned(
                        place.pointee.token.span.bytes, by: place.pointee.keys)
                },
                token: unsafe token.withUnsafeBytes { unsafe Array($0) }, keys: keys,
                keysSeen: keysSeen,
                line: line))
        return unsafe place
    }
}

/// The worker's results, kept until the waiting requests are served.
struct SignatureVerdicts {
    /// The most results kept: twice as many as there can be checks in flight.
    private static let countMax = 2 * SignatureChecks.inFlightMax

    private var verdicts: [(token: [UInt8], isSigned: Bool)] = []
    private var next = 0

    /// Whether the token's signature is valid. nil: it was not checked, or the result was dropped.
    func find(_ token: RawSpan) -> Bool? {
        verdicts.first { verdict in
            unsafe verdict.token.count == token.byteCount
                && token.withUnsafeBytes { unsafe $0.elementsEqual(verdict.token) }
        }?.isSigned
    }

    mutating func add(_ token: [UInt8], _ isSigned: Bool) {
        guard verdicts.count == Self.countMax else { return verdicts.append((token, isSigned)) }
        verdicts[next] = (token, isSigned)
        next = (next + 1) % Self.countMax
    }

    /// Drops all results, because the public keys have changed.
    mutating func forget() {
        verdicts = []
        next = 0
    }
}
