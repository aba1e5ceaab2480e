import Pools

/// The keys of eventual tables with a pending strong request, by their hashes. A client's later
/// request for such a key must not overtake it.
struct LogOrder {
    private var lastRequests: [UInt64: StrongRequest] = [:]
    private var lastDivertedWrites: [UInt64: StrongRequest] = [:]

    var hasDivertedWrites: Bool { !lastDivertedWrites.isEmpty }

    mutating func add(_ request: StrongRequest, keyHashes hashes: [UInt64]) {
        for hash in hashes {
            lastRequests[hash] = request
            if request.role == .diverted, request.writes { lastDivertedWrites[hash] = request }
        }
    }

    mutating func remove(_ request: StrongRequest, keyHash hash: UInt64) {
        if lastRequests[hash] === request { lastRequests[hash] = nil }
        if lastDivertedWrites[hash] === request { lastDivertedWrites[hash] = nil }
    }

    /// A connection can't know that its request was diverted, so it holds no later one back.
    func followsDivertedRequest(keyHash hash: UInt64, writes: Bool) -> Bool {
        lastDivertedWrites[hash] != nil || (writes && lastRequests[hash]?.role == .diverted)
    }

    func isLastRequest(keyHash hash: UInt64, from tenant: Tenant) -> Bool {
        lastRequests[hash]?.tenant == tenant
    }
}
