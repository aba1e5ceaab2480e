import Synchronization

/// A shard's progress in a long drain.
struct Shedding {
    /// The time between two steps.
    static let stepMs: UInt64 = 50

    var lastMs: UInt64
    /// Streams that are due to end. The fraction carries over to the next step.
    var due = 0.0
    /// The connections that were not visited yet.
    var connections: Range<UInt32>
    var isDone = false
}

/// A long drain ends streams at an even pace, so that their clients do not reconnect all at once.
extension Shard {
    /// The node drains or is not fit to serve: it is not ready, and sends new streams elsewhere.
    public var takesNoStreams: Bool {
        mutating get {
            nodeState.stage.load(ordering: .relaxed) != .serving || (seemsUnfit && unfitness != nil)
        }
    }

    @inline(never)
    mutating func shedStreams() {
        var shedding =
            live.shedding ?? Shedding(lastMs: turn.nowMs, connections: transport.connectionNumbers)
        defer { live.shedding = shedding }
        guard !shedding.isDone, turn.nowMs >= shedding.lastMs + Shedding.stepMs else { return }
        let untilMs = max(turn.nowMs, nodeState.shedUntilMs.load(ordering: .sequentiallyConsistent))
        let part = Double(turn.nowMs - shedding.lastMs) / Double(untilMs - shedding.lastMs)
        shedding.lastMs = turn.nowMs
        shedding.due += part * Double(subscribers.count)
        while let number = shedding.connections.first {
            if isListening(transport.connection(number)) {
                guard shedding.due >= 1 else { return }
                shedding.due -= 1
                drainSession(transport.connection(number))
            }
            shedding.connections.removeFirst()
        }
        shedding.isDone = true
        nodeState.shardsShed.add(1, ordering: .relaxed)
    }

    private mutating func isListening(_ connection: Connection) -> Bool {
        guard connection.state == .open, !connection.flags.contains(.closeAfterReply) else {
            return false
        }
        if case .events = connection.stream { return true }
        return false
    }
}
