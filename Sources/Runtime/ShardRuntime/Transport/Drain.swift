import Safety

/// How far a shard is with its drain, which visits each connection once to end it.
struct Drain {
    /// Connections that are visited in one turn. Each goodbye holds memory until it is sent.
    static let connectionsPerTurnMax = 1024

    /// The shard accepts no more connections and requests.
    private(set) var hasBegun = false
    private var unvisited: Range<UInt32> = 0..<0

    var hasUnvisitedConnections: Bool { !unvisited.isEmpty }

    mutating func begin(visiting numbers: Range<UInt32>) {
        invariant(!hasBegun, "a shard drains twice")
        hasBegun = true
        unvisited = numbers
    }

    /// The numbers of the connections to visit in this turn.
    mutating func takeNextConnections() -> Range<UInt32> {
        let next = unvisited.prefix(Self.connectionsPerTurnMax)
        unvisited = next.upperBound..<unvisited.upperBound
        return next
    }
}
