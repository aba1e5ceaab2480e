import Glibc
import HTTPAPI
import Identity
import Machine
import Wire

/// Checks public-key signatures (RS256, ES256, EdDSA) on a worker. A check takes 20 to 200
/// microseconds, and anybody can send tokens. On the shard, a few thousand checks a second would
/// starve other clients.
///
/// A request with an uncached token waits in its connection's input. The worker's result is kept
/// until the request is retried. Then `TokenCache` caches the token's identity.
@safe struct SignatureChecks: ~Copyable {
    /// The most checks that this shard has in flight. Requests with further tokens wait.
    static let inFlightMax = 64

    private let pool: WorkerPool
    private let inbox: CompletionInbox
    private var inFlight = 0
    /// Connections that wait because `inFlightMax` checks are in flight.
    private var waiting: [UInt32] = []

    init(pool: WorkerPool, waker: Waker) {
        self.pool = pool
        inbox = CompletionInbox(argument: UInt(waker.descriptor)) {
            Waker(descriptor: Int32($0)).wake()
        }
    }

    /// Gives a token to the worker, for the request of a connection.
    mutating func check(_ token: RawSpan, by keys: PublicKeys, keysSeen: Int, for line: UInt32) {
        guard inFlight < Self.inFlightMax else { return waiting.append(line) }
        let place = unsafe SignatureJob.make(inbox: inbox, token, keys, keysSeen, line)
        guard unsafe pool.submit(SignatureJob.asJob(place)) else {
            unsafe SignatureJob.free(place)
            return waiting.append(line)
        }
        inFlight += 1
    }

    /// The finished checks, each with its token and the connection that waits for it.
    @inline(__always)
    mutating func drain() -> UnsafeMutablePointer<Job>? { unsafe inbox.drain() }

    mutating func end(_ count: Int) -> [UInt32] {
        inFlight -= count
        defer { waiting = [] }
        return waiting
    }
}

/// One token on its way to the worker and back.
@safe struct SignatureJob: WorkerJob {
    var job: Job
    let token: [UInt8]
    let keys: PublicKeys
    let keysSeen: Int
    let line: UInt32
    var isSigned = false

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

extension Shard {
    /// Whether a request has to wait until a worker has checked its token's signature.
    @inline(__always)
    mutating func awaitsSignature(_ line: Line, _ raw: UnsafeRawBufferPointer) -> Bool {
        guard unsafe accounts.signatures != nil else { return false }
        return unsafe mustCheckSignature(line, raw)
    }

    @inline(never)
    private mutating func mustCheckSignature(_ line: Line, _ raw: UnsafeRawBufferPointer) -> Bool {
        // More input has arrived, but the check is still in flight.
        if line.flags.contains(.awaitsSignature) { return true }
        // The request has already waited for the worker. If the worker's result was lost, the shard
        // checks the signature itself.
        if line.flags.contains(.signatureChecked) {
            line.flags.remove(.signatureChecked)
            return false
        }
        guard let place = unsafe tokenPlace(in: raw), let checks = unsafe accounts.signatures else {
            return false
        }
        let token = unsafe UnsafeRawBufferPointer(rebasing: raw[place]).bytes
        guard
            let (keys, seen) = accounts.authenticator.keysToCheck(
                token, nowS: turn.wallMs / 1000)
        else { return false }
        line.flags.insert(.awaitsSignature)
        unsafe checks.pointee.check(token, by: keys, keysSeen: seen, for: line.number)
        return true
    }

    /// Where a request's token is: in its field, or in `?access_token=`.
    private func tokenPlace(in raw: UnsafeRawBufferPointer) -> Range<Int>? {
        let head = unsafe http.head
        if let field = unsafe head.pointee.range(.xAPIKey) {
            return Int(field.start)..<Int(field.end)
        }
        if let field = unsafe head.pointee.range(.authorization) {
            let value = unsafe raw.bytes.extracting(Int(field.start)..<Int(field.end))
            guard case .bearer(let place) = AuthorizationHeader.parse(value) else { return nil }
            return Int(field.start) + place.lowerBound..<Int(field.start) + place.upperBound
        }
        var items = unsafe QueryItems(head.pointee.query)
        while let item = unsafe items.next(in: raw.bytes) {
            if QueryName.isNamed(unsafe raw.bytes.slice(item.name), "access_token") {
                return Int(item.value.start)..<Int(item.value.end)
            }
        }
        return nil
    }

    /// Collects the worker's results and resumes the requests that waited for them.
    mutating func takeCheckedSignatures() {
        guard let checks = unsafe accounts.signatures, var next = unsafe checks.pointee.drain()
        else { return }
        var count = 0
        while true {
            let following = unsafe next.pointee.next
            let place = unsafe UnsafeMutableRawPointer(next).assumingMemoryBound(
                to: SignatureJob.self)
            accounts.authenticator.add(
                unsafe place.pointee.token, isSigned: unsafe place.pointee.isSigned,
                keysSeen: unsafe place.pointee.keysSeen)
            resumeAfterSignature(unsafe place.pointee.line, isChecked: true)
            unsafe SignatureJob.free(place)
            count += 1
            guard let one = unsafe following else { break }
            unsafe next = unsafe one
        }
        for line in unsafe checks.pointee.end(count) {
            resumeAfterSignature(line, isChecked: false)
        }
    }

    private mutating func resumeAfterSignature(_ number: UInt32, isChecked: Bool) {
        let line = transport.line(number)
        guard line.state == .open, line.flags.contains(.awaitsSignature) else { return }
        line.flags.remove(.awaitsSignature)
        if isChecked { line.flags.insert(.signatureChecked) }
        makeRunnable(line)
    }
}
