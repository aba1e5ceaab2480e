import Synchronization

/// A shard's progress in a long drain.
struct Shedding {
    /// The time between two steps. Each step looks at all connections.
    static let stepMs: UInt64 = 50

    var lastMs: UInt64
    /// Streams that are due to end. The fraction carries over to the next step.
    var due = 0.0
    var isDone = false
}

/// A long drain ends streams at an even pace, so that their clients do not reconnect all at once.
extension Shard {
    /// The node drains: it is not ready, and sends new streams elsewhere.
    var takesNoStreams: Bool {
        mutating get { unsafe state.pointee.stage.load(ordering: .relaxed) != .serving }
    }

    @inline(never)
    mutating func shedStreams() {
        var shedding = live.shedding ?? Shedding(lastMs: turn.nowMs)
        defer { live.shedding = shedding }
        guard !shedding.isDone, turn.nowMs >= shedding.lastMs + Shedding.stepMs else { return }
        var open: [UInt32] = []
        for number in transport.lineNumbers where isListening(transport.line(number)) {
            open.append(number)
        }
        if open.isEmpty {
            shedding.isDone = true
            unsafe state.pointee.shardsShed.add(1, ordering: .relaxed)
        }
        let untilMs = unsafe max(
            turn.nowMs, state.pointee.shedUntilMs.load(ordering: .sequentiallyConsistent))
        let part = Double(turn.nowMs - shedding.lastMs) / Double(untilMs - shedding.lastMs)
        shedding.lastMs = turn.nowMs
        shedding.due += part * Double(open.count)
        for number in open.prefix(Int(shedding.due)) {
            shedding.due -= 1
            let line = transport.line(number)
            if line.state == .open { drainSession(line) }
        }
    }

    private mutating func isListening(_ line: Line) -> Bool {
        guard line.state == .open, !line.flags.contains(.closeAfterReply) else { return false }
        if case .events = line.stream { return true }
        return false
    }
}
