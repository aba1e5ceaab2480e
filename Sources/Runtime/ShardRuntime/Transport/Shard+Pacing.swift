import Machine

/// Holds sends back while the link is busy. Nothing here runs without `--bandwidth`.
extension Shard {
    /// The heads of a few HTTP/2 frames.
    private static var framingBytes: Int { 64 }
    /// What waits in a socket leaves unpaced when its client reads again.
    private static var unsentBytesMax: Int32 { 64 * 1024 }

    /// For a new connection of a client of this node.
    @inline(never)
    mutating func beginPacing(_ connection: Connection, socket fd: Int32?) {
        connection.beginPacing()
        transport.pacer.resetAccount(of: connection.number)
        if let fd { KernelBuffers.limitUnsentBytes(of: fd, to: Self.unsentBytesMax) }
    }

    /// For a connection that has closed, or whose peer has turned out to be another node.
    @inline(never)
    public mutating func endPacing(_ connection: Connection) {
        guard connection.isPaced else { return }
        if connection.state == .open, connection.awaitsBandwidth {
            scheduleFlush(connection)
        }
        connection.endPacing()
        transport.pacer.resetAccount(of: connection.number)
    }

    /// Sets `sendCount` to as many of `count` bytes as may be sent now. False: none, and the connection
    /// is flushed again in its turn.
    @inline(__always)
    package mutating func admitSend(_ connection: Connection, count: UInt32) -> Bool {
        connection.sendCount = count
        return !connection.isPaced || admitPacedSend(connection)
    }

    @inline(never)
    private mutating func admitPacedSend(_ connection: Connection) -> Bool {
        let pacer: Pacer = transport.pacer
        let count = pacer.admittedBytes(
            requested: Int(connection.sendCount), of: connection.number,
            for: tenant(of: connection), atNs: turn.startNs)
        guard let count else {
            if connection.beginBandwidthWait() {
                setDeadline(connection, .send, after: ShardSettings.sendStallMs)
            }
            return false
        }
        connection.endBandwidthWait()
        connection.sendCount = UInt32(count)
        if let parentConnection = transport.parentConnection(of: connection) {
            // The stream has waited, so its frames need not hold up those of other streams.
            pacer.grantCredit(count + Self.framingBytes, to: parentConnection.number)
        } else if !transport.isSecure(connection) {
            // TLS is counted when it is encrypted.
            pacer.countSend(count)
        }
        return true
    }

    /// Lets the connections and topics send whose turn has come.
    @inline(never)
    mutating func distributeBandwidth() {
        let pacer: Pacer = transport.pacer
        var work = streamServer.deliveryBudget(of: transport)
        while work > 0, let (sender, bytes) = pacer.nextSender(atNs: turn.startNs) {
            switch sender {
            case .connection(let number):
                pacer.spendBudget(
                    Bandwidth.wireBytes(forPayload: pacer.grantCredit(bytes, to: number)))
                scheduleFlush(transport.connection(number))
            case .topic(let topic):
                let used = topic.deliverEvents(share: work, wireBytes: bytes, on: &self)
                pacer.spendBudget(used.wireBytes)
                work -= used.work
            }
        }
    }

    @inline(never)
    mutating func chargeBandwidth() { transport.pacer.endTurn(atNs: Clock.monotonicNs()) }

    @inline(never)
    func nextPacedSendDueMs() -> UInt64 {
        guard let dueNs = transport.pacer.dueNs else { return .max }
        let nowNs = Clock.monotonicNs()
        return turn.nowMs + (dueNs <= nowNs ? 0 : max(1, (dueNs - nowNs) / 1_000_000))
    }
}
