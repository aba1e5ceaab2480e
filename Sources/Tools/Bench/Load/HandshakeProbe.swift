import Glibc

/// Times TCP handshakes with the server while a run goes on.
///
/// The server's kernel answers them, and our kernel times them. So they show what the link does
/// under the load, however slow the server's process or the generator is.
final class HandshakeProbe {
    private let peer: Peer
    private var pending: [(fd: Int32, beganNs: UInt64)] = []
    private(set) var times = Histogram()
    private(set) var lost: UInt64 = 0

    /// TCP sends a SYN again if it has no answer after this time.
    private static let lostNs: UInt64 = 1_000_000_000

    init(peer: Peer) { self.peer = peer }

    deinit {
        for handshake in pending { close(handshake.fd) }
    }

    /// Records the handshakes that have ended, and begins another one.
    func collectAndStartHandshake(nowNs: UInt64) {
        pending.removeAll { handshake in
            guard recordIfEnded(handshake.fd, afterNs: nowNs - handshake.beganNs) else {
                return false
            }
            close(handshake.fd)
            return true
        }
        if let fd = try? peer.connect(sourceIndex: 0, waits: false) { pending.append((fd, nowNs)) }
    }

    private func recordIfEnded(_ fd: Int32, afterNs: UInt64) -> Bool {
        let info = tcp_info(of: fd)
        let isWaiting = Int(info.tcpi_state) == TCP_SYN_SENT
        if isWaiting, afterNs < Self.lostNs { return false }
        if isWaiting || info.tcpi_total_retrans > 0 {
            lost += 1
        } else if info.tcpi_rtt > 0 {
            times.record(UInt64(info.tcpi_rtt) * 1000)
        }
        return true
    }
}

extension tcp_info {
    /// What the kernel knows about a connection. All fields are 0 if it refuses.
    init(of fd: Int32) {
        self.init()
        var size = socklen_t(MemoryLayout<tcp_info>.size)
        unsafe getsockopt(fd, Int32(IPPROTO_TCP), TCP_INFO, &self, &size)
    }
}
