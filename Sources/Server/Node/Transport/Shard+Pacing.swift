import Machine

/// Holds sends back while the link is busy. Nothing here runs without `--bandwidth`.
extension Shard {
    /// The heads of a few HTTP/2 frames.
    private static var framingBytes: Int { 64 }
    /// What waits in a socket leaves unpaced when its client reads again.
    private static var unsentBytesMax: Int32 { 64 * 1024 }

    /// For a new line of a client of this node.
    @inline(never)
    mutating func beginPacing(_ line: Line, socket fd: Int32?) {
        line.flags.insert(.paced)
        transport.pacer.reset(line.number)
        if let fd { KernelBuffers.limitUnsent(of: fd, to: Self.unsentBytesMax) }
    }

    /// For a line that has closed, or whose peer has turned out to be another node.
    @inline(never)
    mutating func endPacing(_ line: Line) {
        guard line.flags.contains(.paced) else { return }
        if line.state == .open, line.flags.contains(.awaitsBandwidth) { makeDirty(line) }
        line.flags.subtract([.paced, .awaitsBandwidth])
        transport.pacer.reset(line.number)
    }

    /// Sets `sendCount` to as many of `count` bytes as may be sent now. False: none, and the line
    /// is flushed again in its turn.
    @inline(__always)
    mutating func admitSend(_ line: Line, count: UInt32) -> Bool {
        line.sendCount = count
        return !line.flags.contains(.paced) || admitPacedSend(line)
    }

    @inline(never)
    private mutating func admitPacedSend(_ line: Line) -> Bool {
        let pacer: Pacer = transport.pacer
        let count = pacer.admit(
            Int(line.sendCount), of: line.number, for: payer(of: line), atNs: turn.startNs)
        guard let count else {
            if line.flags.insert(.awaitsBandwidth).inserted {
                setDeadline(line, .send, after: ShardSettings.sendStallMs)
            }
            return false
        }
        line.flags.remove(.awaitsBandwidth)
        line.sendCount = UInt32(count)
        if let carrier = transport.carrier(of: line) {
            // The stream has waited, so its frames need not hold up those of other streams.
            pacer.grant(count + Self.framingBytes, to: carrier.number)
        } else if !transport.isSecure(line) {
            // TLS is counted when it is encrypted.
            pacer.countSend(count)
        }
        return true
    }

    /// Lets the lines and topics send whose turn has come.
    @inline(never)
    mutating func shareBandwidth() {
        let pacer: Pacer = transport.pacer
        var work = fanOutBudget
        while work > 0, let (sender, bytes) = pacer.next(atNs: turn.startNs) {
            switch sender {
            case .line(let number):
                pacer.spend(Bandwidth.wireBytes(pacer.grant(bytes, to: number)))
                makeDirty(transport.line(number))
            case .topic(let queue):
                let used = advance(queue, share: work, wireBytes: bytes)
                pacer.spend(used.wireBytes)
                work -= used.work
            }
        }
    }

    @inline(never)
    mutating func chargeBandwidth() { transport.pacer.endTurn(atNs: Clock.monotonicNs()) }

    @inline(never)
    func bandwidthDueMs() -> UInt64 {
        guard let dueNs = transport.pacer.dueNs else { return .max }
        let nowNs = Clock.monotonicNs()
        return turn.nowMs + (dueNs <= nowNs ? 0 : max(1, (dueNs - nowNs) / 1_000_000))
    }
}
