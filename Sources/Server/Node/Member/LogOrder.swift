/// The keys of eventual tables with a pending strong request, by their hashes. An eventual request
/// for such a key would overtake the strong one, so it has to go through the strong log too.
struct LogOrder {
    private var lastRequests: [UInt64: StrongRequest] = [:]
    private var lastDivertedWrites: [UInt64: StrongRequest] = [:]

    var isEmpty: Bool { lastRequests.isEmpty }
    var hasDivertedWrites: Bool { !lastDivertedWrites.isEmpty }

    mutating func add(_ request: StrongRequest, _ hashes: [UInt64]) {
        for hash in hashes {
            lastRequests[hash] = request
            if request.role == .diverted, request.writes { lastDivertedWrites[hash] = request }
        }
    }

    mutating func remove(_ request: StrongRequest, _ hash: UInt64) {
        if lastRequests[hash] === request { lastRequests[hash] = nil }
        if lastDivertedWrites[hash] === request { lastDivertedWrites[hash] = nil }
    }

    /// Readers don't wait for appends: a connection holds its own reads back until its appends are
    /// answered. But it can't know that a write was diverted.
    func mustFollow(_ hash: UInt64, writes: Bool) -> Bool {
        writes ? lastRequests[hash] != nil : lastDivertedWrites[hash] != nil
    }
}
