import Machine
import Safety
import Synchronization

/// A guest is a line without a socket. It serves a client of another node, and a flow carries its
/// input and output.
extension Shard {
    /// The caller sets the line's session. nil: the node has no room, or is stopping.
    mutating func admitGuest(on flow: Flow) -> Line? {
        guard !acceptsNoMoreRequests else { return nil }
        nodeState.shardConnections[number].add(1, ordering: .relaxed)
        guard let line = admit(on: -1) else { return nil }
        transport.addLayer(.guest(flow), to: line)
        guard !line.flags.contains(.refused) else {
            close(line)
            return nil
        }
        line.flags.insert(.otherUser)
        flow.handler = { shard, _, event in shard.guest(line, takes: event) }
        return line
    }

    /// The flow ends before the line's slot is freed, so its handler may keep the line.
    mutating func guest(_ line: Line, takes event: FlowEvent) {
        switch event {
        case .message(let bytes, _): feed(guest: line, bytes)
        case .room: if line.flags.contains(.sendInFlight) { sent(line, result: 0) }
        case .ended: close(line)
        }
    }

    mutating func feed(guest line: Line, _ bytes: [UInt8]) {
        if !bytes.isEmpty { received(line, bytes.bytes) }
    }

    /// Keeps a stopping node from ending, as an open connection does.
    mutating func keepRunning(forMs: UInt64) {
        nodeState.shardConnections[number].add(1, ordering: .sequentiallyConsistent)
        after(ms: forMs) { $0.connectionEnded() }
    }

    /// Does for a guest what the driver does for a socket, at the end of a turn.
    mutating func flushGuest(_ line: Line, _ flow: Flow) {
        flushFlowsLater()
        guard line.state != .open else { return }
        if line.state == .lingering, case .http = line.session { endReply(on: flow) }
        close(flow)
        if line.state == .closing { closed(line) } else { close(line) }
    }
}
