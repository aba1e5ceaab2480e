/// TLS handshakes that wait for a later turn, and the time that this turn has spent on others.
struct HandshakeQueue {
    /// Time for handshakes in one turn. The first one is always carried out.
    private static let turnNsMax: UInt64 = 1_000_000

    /// The numbers of the connections. Some may have closed since.
    var waiting: ArraySlice<UInt32> = []
    private var turn: UInt32 = 0
    private var usedNs: UInt64 = 0

    func hasTime(inTurn turn: UInt32) -> Bool { turn != self.turn || usedNs < Self.turnNsMax }

    mutating func use(ns: UInt64, inTurn turn: UInt32) {
        usedNs = (turn == self.turn ? usedNs : 0) + ns
        self.turn = turn
    }
}

/// Backends have a queue of their own, so that returning listeners do not hold them up.
struct HandshakeQueues {
    private var backends = HandshakeQueue()
    private var others = HandshakeQueue()

    var isEmpty: Bool { backends.waiting.isEmpty && others.waiting.isEmpty }

    subscript(isBackend isBackend: Bool) -> HandshakeQueue {
        _read { yield isBackend ? backends : others }
        _modify { if isBackend { yield &backends } else { yield &others } }
    }
}
