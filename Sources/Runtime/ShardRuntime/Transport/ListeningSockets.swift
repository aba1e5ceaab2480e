import Safety

/// The listening sockets of the shard that accepts, and whether it still accepts on them.
struct ListeningSockets {
    struct Listener: Equatable {
        /// A `ListenerKind`, or the number of a feature's listener.
        let number: UInt32
        let fd: Int32
    }

    /// What the shard must do to stop accepting.
    enum Stop: Equatable {
        case nothing
        /// The driver must stop accepting on these. Each is closed when the driver reports that.
        case cancel([Listener])
        /// Accepting is paused, so the driver has nothing to stop and would not report an end.
        case close([Listener])
    }

    private enum State {
        case accepting
        /// The kernel had no descriptors or memory left.
        case paused
        case stopped
    }

    private var state = State.accepting
    /// In the order of their numbers.
    private var listeners: [Listener] = []
    /// When the pause ends; nil in the other states.
    private(set) var retryMs: UInt64?

    var isStopped: Bool { state == .stopped }
    var isEmpty: Bool { listeners.isEmpty }

    @inline(__always)
    func isRetryDue(atMs nowMs: UInt64) -> Bool {
        guard let retryMs else { return false }
        return retryMs <= nowMs
    }

    mutating func add(_ fd: Int32, as number: UInt32) {
        invariant(!listeners.contains { $0.number == number }, "a listener has two sockets")
        listeners.append(Listener(number: number, fd: fd))
        listeners.sort { $0.number < $1.number }
    }

    mutating func pause(untilMs retryMs: UInt64) {
        invariant(!isStopped, "a shard that has stopped accepting plans to accept again")
        state = .paused
        self.retryMs = retryMs
    }

    /// Ends the pause. Returns the listeners on which the driver must accept again.
    mutating func resume() -> [Listener] {
        invariant(state == .paused, "accepting is resumed without a pause")
        state = .accepting
        retryMs = nil
        return listeners
    }

    mutating func stop() -> Stop {
        defer {
            state = .stopped
            retryMs = nil
        }
        switch state {
        case .accepting: return .cancel(listeners)
        case .paused: return .close(listeners)
        case .stopped: return .nothing
        }
    }

    /// Returns the descriptor that the caller must close; nil if it is closed already.
    mutating func remove(_ number: UInt32) -> Int32? {
        guard let index = listeners.firstIndex(where: { $0.number == number }) else { return nil }
        return listeners.remove(at: index).fd
    }
}
