import Cluster
import Keyspace
import Machine
import Synchronization
import Wire

/// Requests that query other members: those with `X-Needletail-Token`, and subscriber counts.
extension Shard {
    /// Inquiries outlive disconnected clients, so the connection limit does not bound them.
    private static var inquiriesMax: Int { 4096 }

    /// Calls `step` with the result. nil: there was none in time, or too many clients wait.
    mutating func inquire(_ subject: Inquiry.Subject, _ step: @escaping (inout Shard, Int?) -> Void)
    {
        guard store.peers.gate.inquirySteps.count < Self.inquiriesMax else {
            return step(&self, nil)
        }
        store.peers.gate.lastWait += 1
        let inquiry = Inquiry(subject: subject, shard: number, number: store.peers.gate.lastWait)
        store.peers.gate.inquirySteps[inquiry.number] = step
        store.peers.exchange.send(.inquire(inquiry))
    }

    /// The token is the newest stamp that any shard of this node has given, so it covers the write.
    /// For a strong write it is the stamp of the log, with the origin 0.
    @inline(never)
    mutating func writeToken(_ shape: ReplyShape, into writer: inout ByteWriter) {
        let stamp =
            shape.contains(.agreed)
            ? store.peers.exchange.agreedStamp.load(ordering: .acquiring) & ~0xFF
            : store.peers.exchange.newestStamp.load(ordering: .relaxed)
        HTTPReplyHead.field("X-Needletail-Token", decimal: stamp, into: &writer)
    }

    /// Whether the request whose head is parsed has to wait for the write that its token names, or was
    /// refused.
    @inline(never)
    mutating func awaitsWrite(_ line: Line, _ raw: UnsafeRawBufferPointer) -> Bool {
        guard let field = unsafe http.head.pointee.range(.xNeedletailToken),
            line.flags.remove(.hasWrite) == nil
        else { return false }
        let isHead = unsafe http.head.pointee.method == .head
        let text = unsafe String(decoding: raw[Int(field.start)..<Int(field.end)], as: UTF8.self)
        guard let stamp = UInt64(text) else {
            refuse(
                line, .badRequest, "X-Needletail-Token takes the value from the reply to a write",
                toHead: isHead)
            return true
        }
        line.flags.insert(.awaitsWrite)
        let index = line.number
        store.peers.gate.tokens[index] = stamp
        inquire(.writes(upTo: Stamp(rawValue: stamp))) { shard, result in
            // Another connection may have the slot by now.
            guard shard.store.peers.gate.tokens[index] == stamp else { return }
            shard.store.peers.gate.tokens[index] = nil
            let line = shard.transport.line(index)
            guard line.flags.remove(.awaitsWrite) != nil, line.state == .open else { return }
            line.flags.insert(.hasWrite)
            shard.makeRunnable(line)
            guard result == nil else { return }
            shard.refuse(
                line, .serviceUnavailable,
                "This node cannot confirm that it has the write that X-Needletail-Token names",
                toHead: isHead)
        }
        return true
    }

    /// Tells another member how many subscribers a key has here. Every shard is asked, and the key's
    /// shard answers.
    mutating func sendSubscriberCount(_ name: [UInt8], _ key: [UInt8], id: UInt64, to asker: Origin)
    {
        let table = unsafe name.withUnsafeBytes {
            unsafe store.registry.number(listenedTo: $0, updating: &store.tables)
        }
        let count: Int? = unsafe key.withUnsafeBytes { key in
            guard let table else { return number == 0 ? 0 : nil }
            guard unsafe shard(of: key, in: table) == number else { return nil }
            let hash = unsafe store.keyspace.hashing.hash(table, key)
            return unsafe streams.publisher.interest.listeners(of: table, hash, key)
        }
        guard let count else { return }
        store.peers.exchange.send(
            .sendNote(.subscribers(id: id, UInt32(clamping: count)), to: asker))
    }
}
