import Safety

/// The listening sockets of the shard that accepts, and whether it still accepts on them.
struct ListeningSockets {
    struct Listener: Equatable {
        /// A `ListenerKind`, or the number of a feature's listener.
        let number: UInt32
        let fd: Int32
    }

    /// What the shard must do to stop accepting.
    struct Stop: Equatable {
        /// The driver must stop accepting on these. Each is closed when the driver reports that.
        var cancel: [Listener] = []
        /// These are paused, so the driver has nothing to stop and would not report an end.
        var close: [Listener] = []
    }

    /// In the order of their numbers.
    private var listeners: [Listener] = []
    /// The listeners on which the driver has stopped accepting, because the kernel had no descriptors
    /// or memory left. It goes on accepting on the others.
    private var paused: Set<UInt32> = []
    /// When the pause ends; nil: no listener is paused.
    private(set) var retryMs: UInt64?
    private(set) var isStopped = false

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

    mutating func pause(_ number: UInt32, untilMs retryMs: UInt64) {
        invariant(!isStopped, "a shard that has stopped accepting plans to accept again")
        paused.insert(number)
        self.retryMs = retryMs
    }

    /// Ends the pause. Returns the listeners on which the driver must accept again.
    mutating func resume() -> [Listener] {
        invariant(retryMs != nil, "accepting is resumed without a pause")
        return takePaused()
    }

    mutating func stop() -> Stop {
        guard !isStopped else { return Stop() }
        isStopped = true
        let accepting = listeners.filter { !paused.contains($0.number) }
        return Stop(cancel: accepting, close: takePaused())
    }

    /// Returns the descriptor that the caller must close; nil if it is closed already.
    mutating func remove(_ number: UInt32) -> Int32? {
        guard let index = listeners.firstIndex(where: { $0.number == number }) else { return nil }
        return listeners.remove(at: index).fd
    }

    private mutating func takePaused() -> [Listener] {
        let numbers = exchange(&paused, with: [])
        retryMs = nil
        return listeners.filter { numbers.contains($0.number) }
    }
}
