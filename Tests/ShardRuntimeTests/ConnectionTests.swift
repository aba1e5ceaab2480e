import Testing

@testable import ShardRuntime

@Suite struct `A connection's slot` {
    /// Who waited for the node to load was once taken for a client of the RESP listener.
    @Test func `no two of a connection's flags share a bit`() {
        let flags: [ConnectionSlot.Flags] = [
            .closeAfterReply, .peerEnded, .sendInFlight, .runnable, .dirty, .receivePaused,
            .refused, .awaitsLoading, .unframed, .respListener, .defersReplies, .corked,
            .awaitsReply, .operations, .logsRefusals,
        ]
        #expect(Set(flags.map(\.rawValue)).count == flags.count)
    }
}
